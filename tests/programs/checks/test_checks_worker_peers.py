"""The node whose keys fail is named, and no other."""

from pathlib import Path

import pytest

from tests.programs.checks.conftest import SUBJECT, create_context
from tests.programs.checks.fake_sdk_python import FakeSdkPython
from tests.programs.checks.fake_store import create_store
from tests.support.ring import ACTIVE, FAILED, encode_ring, encode_topology
from yrnode.model.spec import CheckSpec
from yrnode.programs.datasystem.worker_peers import WorkerPeersCheck

NODES = {"a:1": "n1", "b:1": "n2"}
RING, TOPOLOGY = "/datasystem/ring/", "/datasystem/topology/"


@pytest.mark.parametrize(
    ("ring", "failing", "status", "named"),
    [
        ((RING, encode_ring(*NODES)), [], "ok", []),
        ((RING, encode_ring(*NODES)), [";a:1"], "fail", ["n1"]),
        ((RING, encode_ring("b:1")), [";a:1"], "ok", []),
        ((RING, encode_ring(*NODES)), ["", ";a:1", ";b:1"], "unknown", []),
        ((RING, b"\xff"), [], "unknown", []),
        ((TOPOLOGY, encode_topology({"a:1": ACTIVE, "b:1": ACTIVE})), [], "fail", ["n2"]),
        ((TOPOLOGY, encode_topology({"a:1": ACTIVE, "b:1": FAILED})), [], "ok", []),
    ],
    ids=["healthy", "peer fails", "peer removed", "own worker fails", "damaged", "not registered", "owns no keys"],
)
async def test_peers(
    tmp_path: Path, ring: tuple[str, bytes], failing: list[str], status: str, named: list[str]
) -> None:
    python = FakeSdkPython(tmp_path).write(f"answer(error='x') if request['suffix'] in {failing} else answer()")
    client = {"python": python, "address": "own:1", "env": {}, "log": str(tmp_path / "log")}
    spec = CheckSpec("x", period_s=1, timeout_s=60, params={**client, "cluster_name": "", "nodes": NODES})
    check = WorkerPeersCheck(spec, create_context(store=create_store(ring, ("/datasystem/cluster/a:1", b"1;ready"))))
    result = await check.probe(SUBJECT)
    await check.close()
    assert (result.status, [node for node in NODES.values() if node in result.detail]) == (status, named)

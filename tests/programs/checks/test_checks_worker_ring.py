"""The datasystem must know the worker: by its key in etcd, and by its address in the ring."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.programs.checks.conftest import SUBJECT, Clock, create_context
from tests.programs.checks.fake_sdk_python import FakeSdkPython
from tests.programs.checks.fake_store import FakeStore, create_store
from tests.support.ring import ACTIVE, FAILED, encode_ring, encode_topology
from yrnode.model.check_result import CheckResult
from yrnode.model.spec import CheckSpec
from yrnode.programs.datasystem.etcd_checks import WorkerPeersCheck, WorkerRegistrationCheck, WorkerRingCheck
from yrnode.store.errors import StoreRejected, StoreUnavailable

pytestmark = pytest.mark.virtual_time

ADDRESS = "10.0.0.1:1848"
PARAMS = {"address": ADDRESS, "cluster_name": ""}
SPEC = CheckSpec("x", period_s=1.0, timeout_s=1.0, failure_threshold=3, params=PARAMS)
THRESHOLD_S = 3.0
"""etcd must have been available for this time before failures count: period times failure threshold."""


async def check_registration(store: FakeStore, available_s: float = THRESHOLD_S) -> CheckResult:
    context = create_context(store=store, etcd_available_s=available_s)
    return await WorkerRegistrationCheck(SPEC, context).probe(SUBJECT)


async def check_ring(store: FakeStore, available_s: float = THRESHOLD_S) -> CheckResult:
    return await WorkerRingCheck(SPEC, create_context(store=store, etcd_available_s=available_s)).probe(SUBJECT)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"1700000000000;ready", "ok"),
        (b"1700000000000;ready;host", "ok"),
        (b"1700000000000;ready;;1.0.0", "ok"),
        (b"1700000000000;recover", "fail"),
        (b"1700000000000;restart", "fail"),
        (b"1700000000000;start", "fail"),
        (b"1700000000000;exiting", "fail"),
        (b"1700000000000;readyish", "fail"),
        (None, "fail"),
    ],
)
async def test_the_workers_key_must_be_ready(value: bytes | None, expected: str) -> None:
    result = await check_registration(FakeStore(value))
    assert result.status.value == expected
    early = await check_registration(FakeStore(value), THRESHOLD_S - 0.1)
    assert early.status.value == ("ok" if expected == "ok" else "unknown")
    assert result.detail in early.detail


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (encode_ring(ADDRESS), "ok"),
        (encode_ring("10.0.0.2:1848", ADDRESS, "10.0.0.3:1848"), "ok"),
        (encode_ring("10.0.0.1:18481"), "fail"),
        (encode_ring("110.0.0.1:1848"), "fail"),
        (b"", "fail"),
        (None, "fail"),
    ],
)
async def test_the_ring_must_contain_the_worker(value: bytes | None, expected: str) -> None:
    assert (await check_ring(FakeStore(value))).status.value == expected
    early = await check_ring(FakeStore(value), 0.0)
    assert early.status.value == ("ok" if expected == "ok" else "unknown")


@pytest.mark.parametrize("check", [check_registration, check_ring])
@pytest.mark.parametrize(
    "value",
    [b"ready", b"\xff\xfe;\xff", b'{"workers": []}', encode_ring(ADDRESS)[:-6], encode_ring("id-7"), b"\x1a\x03a:1"],
)
async def test_an_unknown_format_is_reported_and_holds_up_no_start(check: type, value: bytes) -> None:
    result = await check(FakeStore(value))
    assert (result.status, result.passes_gate, result.measurements) == ("unknown", True, {"no_verdict": 1})
    assert "cannot be decoded" in result.detail


@pytest.mark.parametrize("check", [check_registration, check_ring])
@pytest.mark.parametrize("error", [StoreUnavailable("no answer in time"), StoreRejected("permission denied")])
async def test_an_error_of_etcd_is_unknown(check: type, error: Exception) -> None:
    result = await check(FakeStore(error=error))
    assert (result.status.value, str(error) in result.detail) == ("unknown", True)


async def test_the_ring_is_read_only_after_a_change_and_once_a_minute() -> None:
    store, clock = FakeStore(encode_ring(ADDRESS)), Clock()
    context = replace(create_context(store=store, etcd_available_s=THRESHOLD_S), loop_monitor=clock)
    check = WorkerRingCheck(SPEC, context)

    async def probe(count: int) -> list[str]:
        return [(await check.probe(SUBJECT)).status.value for _ in range(count)]

    assert (await probe(3), store.value_reads) == (["ok"] * 3, 1)
    store.value, store.revision = encode_ring("10.0.0.2:1848"), 2
    assert (await probe(3), store.value_reads) == (["fail"] * 3, 2)
    store.value = None
    assert (await probe(1), store.value_reads) == (["fail"], 2)
    store.value, store.revision = encode_ring(ADDRESS), 3
    assert (await probe(2), store.value_reads) == (["ok"] * 2, 3)
    # Another etcd, whose key has the same revision.
    store.value = encode_ring("10.0.0.2:1848")
    clock.now += 60
    assert (await probe(2), store.value_reads) == (["fail"] * 2, 4)


@pytest.mark.parametrize("create_check", [WorkerRegistrationCheck, WorkerRingCheck])
async def test_a_request_to_etcd_ends_before_the_probe_times_out(create_check: type) -> None:
    """A timeout of the probe would count as a failure of the worker."""
    silent_store = Mock(get=lambda *_, **__: asyncio.sleep(30))
    check = create_check(
        CheckSpec("x", period_s=0.1, timeout_s=0.2, params=PARAMS), create_context(store=silent_store)
    )
    assert (await asyncio.wait_for(check.probe(SUBJECT), 0.2)).status.value == "unknown"


@pytest.mark.parametrize(("cluster_name", "prefix"), [("", ""), ("ds2", "/ds2")])
async def test_the_keys_begin_with_the_name_of_the_datasystem(cluster_name: str, prefix: str) -> None:
    store = FakeStore(b"")
    spec = replace(SPEC, params={"address": ADDRESS, "cluster_name": cluster_name})
    await WorkerRegistrationCheck(spec, create_context(store=store)).probe(SUBJECT)
    assert store.last_key == f"{prefix}/datasystem/cluster/10.0.0.1:1848"
    rings = {
        f"{prefix}/datasystem/ring/": encode_ring(ADDRESS),
        f"/datasystem{prefix}/topology/": encode_topology({ADDRESS: ACTIVE}),
    }
    for ring in rings.items():
        assert (await WorkerRingCheck(spec, create_context(store=create_store(ring))).probe(SUBJECT)).status == "ok"


@pytest.mark.parametrize(
    ("state", "expected"), list(enumerate(["fail", "fail", "ok", "ok", "ok", "fail", "unknown"]))
)
async def test_only_a_member_that_owns_keys_is_in_the_topology(state: int, expected: str) -> None:
    store = create_store(("/datasystem/topology/", encode_topology({"10.0.0.2:1848": ACTIVE, ADDRESS: state})))
    assert (await check_ring(store)).status == expected


async def test_the_newer_of_ring_and_topology_counts() -> None:
    ring = "/datasystem/ring/", encode_ring(ADDRESS)
    topology = "/datasystem/topology/", encode_topology({ADDRESS: FAILED})
    assert (await check_ring(create_store(ring, topology))).status == "fail"
    assert (await check_ring(create_store(topology, ring))).status == "ok"


# The node whose keys fail is named, and no other.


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

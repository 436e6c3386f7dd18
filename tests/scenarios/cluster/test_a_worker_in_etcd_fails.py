"""A worker of datasystem 0.8.1 registers in etcd. Its sockets, its liveness file, its registration or etcd fail."""

from __future__ import annotations

import base64
import contextlib
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import ETCD_35, ETCDCTL, encoded, post
from tests.support.keys import etcd_url, hold_worker_state
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import Watched
from tests.support.releases import build_checkout, use_datasystem
from tests.support.ring import ACTIVE, FAILED, encode_topology
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.config.load import load_cluster
from yrnode.store.datasystem import DatasystemKeys

STABLE_S = 2.0
pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.policy.components.component.ETCD_STABLE_S": STABLE_S})]
CHECKS = {
    "worker.registration": {"period": "200ms", "failures": 8},
    "worker.kv": {"failures": 30},
    "rank.cache": {"period": "2s"},
}
QUOTA = 16 * 1024**2


@shared_stack
def node() -> Iterator[RunningNode]:
    changes = {"etcd.args": {"quota-backend-bytes": QUOTA}, "bin.etcd": ETCD_35, "restarts.max_delay": "1s"}
    with yrnode(node_file(ranks=1, cache=True, checks=CHECKS).changed(changes | use_datasystem())) as node:
        yield node


def get_check(node: RunningNode, name: str) -> dict[str, Any]:
    return node.component("worker").get("checks", {}).get(name, {})


def test_a_worker_is_ready_only_as_an_active_member_of_the_topology(tmp_path: Path) -> None:
    # The installed worker writes the older format, so it gets a name under which yrnode does not look.
    dscli, real = tmp_path / "dscli", str(build_checkout() / "dscli")
    dscli.write_text(
        f"#!{build_checkout() / 'python'}\nimport os, sys\nos.execv({real!r}, [*sys.argv, '--cluster_name', 'x'])"
    )
    dscli.chmod(0o755)
    with yrnode(node_file(ranks=1, cache=True).changed(use_datasystem() | {"bin.dscli": dscli})) as node:

        def put(key: str, value: bytes) -> None:
            post(etcd_url(node), "kv/put", {"key": encoded(key), "value": base64.b64encode(value).decode()})

        address = f"127.0.0.1:{load_cluster(node.config).datasystem.port}"
        node.wait("the worker's process", lambda: node.component("worker").get("pid"), 90)
        put(f"/datasystem/cluster/{address}", b"1;ready;;1.0.0")
        put("/datasystem/topology/", encode_topology({"192.0.2.11:18481": ACTIVE, address: FAILED}))
        node.wait("the member's state", lambda: "FAILED" in get_check(node, "ring")["detail"])
        assert get_check(node, "ring")["status"] != "ok"
        assert node.component("worker")["state"] == "starting"
        put("/datasystem/topology/", encode_topology({"192.0.2.11:18481": FAILED, address: ACTIVE}))
        assert node.wait_ready()["components"]["worker"]["generation"] == 1
        # A restart of the cache deletes only known tables, so the worker may have no others.
        written = post(etcd_url(node), "kv/range", {"key": encoded("/x/"), "range_end": encoded("/x0")})["kvs"]
        for kv in written:
            assert base64.b64decode(kv["key"]).decode().removeprefix("/x").startswith(DatasystemKeys().prefixes)


def list_shared_memory(pid: int) -> set[str]:
    """The inodes of the datasystem's memory that a process and its children map."""
    pids = [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    lines = [line for each in pids for line in Path(f"/proc/{each}/maps").read_text().splitlines()]
    return {line.split()[4] for line in lines if "memfd:datasystem" in line}


def shares_memory(node: RunningNode) -> bool:
    pids = node.pids()
    return bool(list_shared_memory(pids["worker"]) & list_shared_memory(pids["rank/serve/0"]))


def test_a_liveness_file_that_stops_changing_causes_no_restart(node: RunningNode) -> None:
    """A directory replaces the file, so that the worker cannot write it. The file alone proves nothing."""
    path = node.dir / "state/worker/liveness"
    try:
        with Watched(node) as watched:
            while not path.is_dir():
                # The worker creates it again within 0.1 s.
                path.unlink(missing_ok=True)
                with contextlib.suppress(FileExistsError):
                    path.mkdir()
            node.wait("a report", lambda: get_check(node, "liveness")["status"] == "fail", 30)
            time.sleep(4 * STABLE_S)  # a check may restart the worker after STABLE_S
            assert get_check(node, "kv")["status"] == "ok"
            assert node.status()["ready"]
    finally:
        path.rmdir()
    assert [line for line in watched.failed if not line.startswith("worker liveness")] == []
    node.wait("a new liveness file", lambda: get_check(node, "liveness")["status"] == "ok", 30)


def wait_for_restart_of_worker(node: RunningNode, before: dict[str, int], generation: int) -> str:
    """Only the worker may restart, and only once. Return the detail of its failure."""
    node.wait("a new worker", lambda: node.component("worker")["generation"] > generation, 90)
    worker = node.wait_ready()["components"]["worker"]
    assert worker["generation"] == generation + 1
    assert node.pids() == before | {"worker": worker["pid"]}
    assert node.status()["groups"]["cache"]["generation"] == 1
    return worker["last_failure"]["detail"]


def test_removed_sockets_are_repaired_and_ranks_share_memory_again(node: RunningNode) -> None:
    before, generation = node.pids(), node.component("worker")["generation"]
    shutil.rmtree(node.dir / "run/worker")
    assert f"{node.dir}/run/worker/" in wait_for_restart_of_worker(node, before, generation)
    node.wait("shared memory", lambda: shares_memory(node))


def test_a_worker_that_stays_in_recovery_restarts_alone(node: RunningNode) -> None:
    before, generation = node.pids(), node.component("worker")["generation"]
    with hold_worker_state(node, "recover"):
        node.wait("the worker restarted", lambda: node.component("worker")["generation"] > generation, 40)
    assert "recover" in wait_for_restart_of_worker(node, before, generation)


def fill(node: RunningNode) -> str:
    """Write until etcd rejects it. Return the error."""
    for _ in range(100):
        try:
            post(etcd_url(node), "kv/put", {"key": encoded("/fill"), "value": encoded(os.urandom(500_000))})
        except OSError as e:
            return str(e)
    raise AssertionError("etcd has accepted all writes")


def get_rejection(node: RunningNode) -> dict[str, Any] | None:
    return node.status().get("etcd", {}).get("write_rejection")


def list_events(node: RunningNode, target: str, what: str) -> list[dict[str, Any]]:
    return [e for e in node.events() if (e["target"], e["type"]) == (target, what)]


def is_unchanged(node: RunningNode, before: dict[str, int], names: tuple[str, ...]) -> bool:
    now = node.status()["components"]
    return all((now[n]["pid"], now[n]["state"]) == (before[n], "ready") for n in names)


def test_restarts_wait_for_a_full_database_until_the_advice_is_followed(node: RunningNode) -> None:
    before, seen = node.pids(), node.events()[-1]["seq"]
    starts, worker_starts = (node.component(name)["generation"] for name in ("etcd", "worker"))
    assert get_rejection(node) is None
    assert "database space exceeded" in fill(node)
    found = node.wait("the rejection", lambda: get_rejection(node), 20)
    assert re.fullmatch(r"alarm NOSPACE on member [0-9a-f]+", found["detail"])
    assert [line.split()[2] for line in found["advice"]] == ["compact", "defrag", "alarm"]
    # the check fails before, while a little space is left
    node.wait("the check", lambda: "NOSPACE" in node.component("etcd")["checks"]["alarms"]["detail"], 20)
    assert node.component("etcd")["checks"]["alarms"]["failing"]
    shown = node.cli("status").stdout
    assert all(line in shown for line in found["advice"])
    assert node.status()["ready"]
    assert is_unchanged(node, before, ("etcd", "worker", "rank/serve/0"))

    # the group of a killed rank stops at once, but its next generation has to wait for etcd
    os.kill(before["rank/serve/0"], signal.SIGKILL)
    node.wait("the rank ended", lambda: node.component("rank/serve/0")["state"] == "stopped", 20)
    assert node.status()["groups"]["serve"]["generation"] == 1
    assert is_unchanged(node, before, ("etcd", "worker"))

    # a killed worker could not register, so it waits, which does not count as a failure
    os.kill(before["worker"], signal.SIGKILL)
    waits = node.wait("the worker waits", lambda: node.component("worker")["waiting_for"], 30)
    assert len(waits) == 1
    assert "etcd" in waits[0]
    assert node.component("worker")["generation"] == worker_starts

    since = get_rejection(node)
    for line in found["advice"]:
        assert node.status()["groups"]["serve"]["generation"] == 1
        words = [str(ETCDCTL), *line.split()[1:]]
        subprocess.run(words, env={"PATH": os.defpath}, check=True, capture_output=True, timeout=scale(20))
    node.wait("writes again", lambda: node.status()["etcd"]["write_rejection"] is None, 20)
    node.wait_ready()
    assert node.status()["groups"]["serve"]["generation"] == 2
    assert since is not None
    assert since["since"] == found["since"]
    node.wait("the check", lambda: node.component("etcd")["checks"]["alarms"]["status"] == "ok")
    assert (node.pids()["etcd"], node.component("etcd")["generation"]) == (before["etcd"], starts)
    assert node.status()["groups"]["cache"]["generation"] == 1
    assert (
        len(list_events(node, "etcd", "etcd-writes-rejected"))
        == len(list_events(node, "etcd", "etcd-writes-accepted"))
        == 1
    )
    assert [e for e in node.find_events("etcd-unavailable") if e["seq"] > seen] == []

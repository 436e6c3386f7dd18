"""Faults of a real worker: in its sockets, its liveness file, its registration, its topology and its peers."""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file, node_file
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url, hold_worker_state
from tests.support.node import BIN, RunningNode, yrnode
from tests.support.rank_client import Watched
from tests.support.ring import ACTIVE, FAILED, encode_topology
from yrnode.config.load import load_cluster
from yrnode.store.datasystem import DatasystemKeys

pytestmark = pytest.mark.long


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1, cache=True), ready=True) as node:
        yield node


def get_check(node: RunningNode, name: str) -> dict[str, Any]:
    return node.component("worker").get("checks", {}).get(name, {})


def list_shared_memory(pid: int) -> set[str]:
    """The inodes of the datasystem's memory that a process and its children map."""
    pids = [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    lines = [line for each in pids for line in Path(f"/proc/{each}/maps").read_text().splitlines()]
    return {line.split()[4] for line in lines if "memfd:datasystem" in line}


def shares_memory(node: RunningNode) -> bool:
    pids = node.pids()
    return bool(list_shared_memory(pids["worker"]) & list_shared_memory(pids["rank/serve/0"]))


def test_removed_sockets_are_repaired_and_ranks_share_memory_again(node: RunningNode) -> None:
    before, began = node.pids(), time.monotonic()
    shutil.rmtree(node.dir / "run/worker")
    node.wait("the fault", lambda: node.component("worker")["state"] != "ready", 60)
    print(f"\nsockets removed: found after {time.monotonic() - began:.1f} s")
    node.wait("a new worker", lambda: node.component("worker")["generation"] == 2, 90)
    node.wait_ready()
    node.wait("shared memory", lambda: shares_memory(node))
    print(f"the rank maps the new worker's memory after {time.monotonic() - began:.1f} s")
    assert f"{node.dir}/run/worker/" in node.component("worker")["last_failure"]["detail"]
    assert node.pids()["rank/serve/0"] == before["rank/serve/0"]


def test_a_worker_that_stays_in_recovery_restarts_alone() -> None:
    checks = {"worker.registration": {"period": "200ms", "failures": 8}}
    with yrnode(node_file(ranks=1, cache=True, checks=checks), ready=True) as node:
        before = node.pids()
        with hold_worker_state(node, "recover"):
            node.wait("the worker restarted", lambda: node.component("worker")["generation"] == 2, 40)
        node.wait("ready", lambda: (s := node.status())["ready"] and s["components"]["worker"]["generation"] == 2, 60)
        after = node.pids()
        assert (after["etcd"], after["rank/serve/0"]) == (before["etcd"], before["rank/serve/0"])
        assert node.status()["groups"]["cache"]["generation"] == 1
        assert "recover" in node.component("worker")["last_failure"]["detail"]


@pytest.mark.slow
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
            time.sleep(60)  # no restart, even after a long time
            assert get_check(node, "kv")["status"] == "ok"
            assert node.status()["ready"]
    finally:
        path.rmdir()
    assert [line for line in watched.failed if not line.startswith("worker liveness")] == []
    node.wait("a new liveness file", lambda: get_check(node, "liveness")["status"] == "ok", 30)


def test_a_worker_is_ready_only_as_an_active_member_of_the_topology(tmp_path: Path) -> None:
    # The installed worker writes the older format, so it gets a name under which yrnode does not look.
    dscli, real = tmp_path / "dscli", str(BIN / "dscli")
    dscli.write_text(f"#!{sys.executable}\nimport os, sys\nos.execv({real!r}, [*sys.argv, '--cluster_name', 'x'])")
    dscli.chmod(0o755)
    with yrnode(node_file(ranks=1, cache=True).changed({"bin.dscli": dscli})) as node:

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


@pytest.mark.parametrize("until_removed", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.heavy
def test_a_frozen_worker_is_named_by_the_other_nodes_which_keep_theirs(until_removed: bool) -> None:
    timeouts = {"datasystem.node_timeout": "30s", "datasystem.node_dead_timeout": "60s"}
    with cluster(cluster_file(3, cache=True).changed(timeouts), 3) as c:
        c.wait_ready(180)
        others, frozen = [c["n0"], c["n2"]], c["n1"].pids()["worker"]

        def have_status(status: str) -> bool:
            assert not any(get_check(node, "kv")["failing"] for node in others)
            checks = [get_check(node, "peers") for node in others]
            return all((check["status"], check["failing"]) == (status, status == "fail") for check in checks)

        c.wait("working peers", lambda: have_status("ok"))
        before = [node.pids() for node in others]
        c["n1"].kill()
        os.kill(frozen, signal.SIGSTOP)
        began = time.monotonic()
        try:
            c.wait("failing keys", lambda: have_status("fail"))
            print(f"\nnamed after {time.monotonic() - began:.1f} s\n{others[0].cli('status').stdout}")
            assert all(" n1 " in get_check(node, "peers")["detail"] for node in others)
            if until_removed:
                c.wait("a ring without n1", lambda: have_status("ok"), 120)
        finally:
            os.kill(frozen, signal.SIGCONT)
        if until_removed:
            # The keys of a worker must also work after it has left the ring and joined it again.
            c["n1"].start()
            c.wait("a new worker", lambda: c["n1"].component("worker").get("generation") == 2, 90)
            c.wait_ready(150)
            c.wait(
                "all in the ring",
                lambda: all(get_check(n, "peers")["detail"].startswith("2 ") for n in c.nodes.values()),
            )
        assert [node.pids() for node in others] == before

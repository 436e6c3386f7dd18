"""A real worker that loses its sockets, has the topology of a later version, or has a frozen peer."""

from __future__ import annotations

import base64
import os
import shutil
import signal
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.cluster import cluster, cluster_of
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url
from tests.support.node import BIN, RunningNode, cluster_text, yrnode
from tests.support.ring import ACTIVE, FAILED, encode_topology
from yrnode.config.load import load_cluster
from yrnode.store.datasystem import DatasystemKeys

pytestmark = pytest.mark.long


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


def test_removed_sockets_are_repaired_and_ranks_share_memory_again() -> None:
    with yrnode(cluster_text(ranks=1), ready=True) as node:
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


def test_a_worker_is_ready_only_as_an_active_member_of_the_topology(tmp_path: Path) -> None:
    # The installed worker writes the older format, so it gets a name under which yrnode does not look.
    dscli, real = tmp_path / "dscli", str(BIN / "dscli")
    dscli.write_text(f"#!{sys.executable}\nimport os, sys\nos.execv({real!r}, [*sys.argv, '--cluster_name', 'x'])")
    dscli.chmod(0o755)
    with yrnode(cluster_text(ranks=1, bin_=f", dscli: {dscli}")) as node:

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
def test_a_frozen_worker_is_named_by_the_other_nodes_which_keep_theirs(until_removed: bool) -> None:
    text = cluster_of(3).replace("5s, node_dead_timeout: 10s", "30s, node_dead_timeout: 60s")
    with cluster(text, 3) as c:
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

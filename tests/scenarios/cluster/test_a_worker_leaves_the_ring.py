"""One of three workers freezes without its daemon, leaves the ring, and joins it again when it thaws."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import RARE_TESTS, cluster_file
from tests.support.rank_client import check
from tests.support.revisions import run_command

pytestmark = [pytest.mark.long, pytest.mark.heavy]


@pytest.fixture
def nodes() -> Iterator[RunningCluster]:
    file = cluster_file(3, cache=True, checks=RARE_TESTS | {"worker.peers": {"period": "1s"}})
    # The other nodes must name a frozen worker before it leaves the ring.
    timeouts = {"datasystem.node_timeout": "15s", "datasystem.node_dead_timeout": "20s"}
    with cluster(file.changed({"groups.serve.ranks": {"n0": 1, "n2": 1}, **timeouts}), 3, ready=True) as started:
        yield started


def test_a_frozen_worker_is_named_by_the_other_nodes_which_keep_theirs(nodes: RunningCluster) -> None:
    others, frozen = [nodes["n0"], nodes["n1"]], nodes["n2"]

    def list_checks(name: str) -> list[dict[str, Any]]:
        return [node.component("worker")["checks"][name] for node in others]

    def have_status(status: str) -> bool:
        assert not any(found["failing"] for found in list_checks("kv"))
        return all((c["status"], c["failing"]) == (status, status == "fail") for c in list_checks("peers"))

    def is_ring_complete() -> bool:
        return all(check(node, "peers", "worker")[1].startswith("2 ") for node in nodes.nodes.values())

    nodes.wait("working peers", lambda: is_ring_complete() and have_status("ok"))
    before, worker = [node.pids() for node in others], frozen.pids()["worker"]
    frozen.kill()
    os.kill(worker, signal.SIGSTOP)
    try:
        nodes.wait("failing keys", lambda: have_status("fail"))
        assert all(" n2 " in found["detail"] for found in list_checks("peers"))
        nodes.wait("a ring without n2", lambda: have_status("ok"), 120)
        assert all(found["detail"].startswith("1 ") for found in list_checks("peers"))
    finally:
        os.kill(worker, signal.SIGCONT)
        frozen.start()
    # The worker joins the ring again by itself, and its keys must then work.
    nodes.wait_ready(150)
    nodes.wait("all in the ring", is_ring_complete)
    nodes.wait("working peers", lambda: have_status("ok"))
    run_command(nodes["n0"], "kv-check", "--to", "n2", "--count", "8", "--sizes", "4KB")
    assert frozen.pids()["worker"] == worker
    assert [node.pids() for node in others] == before

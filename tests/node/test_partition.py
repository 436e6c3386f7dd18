"""Two daemons, each in a network namespace of its own, and the network between them cut."""

from __future__ import annotations

import pytest

from tests.support.cluster_file import DEFAULT_WORKER_TIMES, cluster_file
from tests.support.netns import NetCluster, address
from tests.support.node import manage
from tests.support.waiting import repeat_for

# By default, a worker is not restarted anyway while etcd is new.
WINDOWS = {"yrnode.policy.components.component.ETCD_STABLE_S": 15.0}
pytestmark = [pytest.mark.slow, pytest.mark.windows(WINDOWS)]

CUT_S = 40
"""Below `network.timeout`. A worker survives more than 25 s only if its connection to etcd is reset."""
AFTERWARDS_S = 30
"""Otherwise it would exit in this time, `node_dead_timeout` after the beginning of the cut."""


def test_a_cut_that_is_shorter_than_the_timeout_restarts_nothing() -> None:
    file = cluster_file(2, cache=True, at=address, first=21000).changed(DEFAULT_WORKER_TIMES)
    with manage(NetCluster(file, ["n0", "n1"]), ready=True) as cluster:
        pids = cluster.pids()

        def check_nothing_restarts(seconds: float) -> None:
            for _ in repeat_for(seconds):
                assert cluster.pids() == pids, cluster.tail()

        def is_healthy() -> bool:
            checks = [node.component("worker")["checks"]["kv"]["status"] for node in cluster.nodes.values()]
            return checks == ["ok", "ok"] and cluster.is_serving() and cluster["n0"].status()["peers"]["n1"]["up"]

        cluster.wait("all serving", is_healthy)
        cluster.switch.cut("n1")
        try:
            check_nothing_restarts(CUT_S)
            peer = cluster["n0"].status()["peers"]["n1"]
        finally:
            cluster.switch.mend("n1")
        assert peer["connection"] == "no-answer"
        assert peer["absent_since"]
        check_nothing_restarts(AFTERWARDS_S)
        cluster.wait("all serving", is_healthy)
        assert cluster.pids() == pids
        assert cluster["n1"].find_events("lease-expired")

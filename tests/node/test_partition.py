"""Two daemons, each in a network namespace of its own, and the network between them cut."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import REMOVED, cluster_file
from tests.support.netns import NetCluster, address
from tests.support.node import manage

pytestmark = [pytest.mark.timeout(900), pytest.mark.heavy]


@pytest.fixture
def cluster(timeout_s: int) -> Iterator[NetCluster]:
    file = cluster_file(2, cache=True, at=address, first=21000, network={"timeout": f"{timeout_s}s"})
    file = file.changed({"datasystem.node_timeout": REMOVED, "datasystem.node_dead_timeout": REMOVED})
    with manage(NetCluster(file, ["n0", "n1"])) as cluster:
        cluster.wait_ready(150)
        yield cluster


def check_nothing_restarts(cluster: RunningCluster, pids: dict[str, int], duration_s: float) -> None:
    deadline = time.monotonic() + duration_s
    cluster.wait(
        "time without a restart", lambda: cluster.pids() != pids or time.monotonic() > deadline, duration_s + 30
    )
    assert cluster.pids() == pids, "\n".join(node.tail() for node in cluster.nodes.values())


@pytest.mark.parametrize(
    ("timeout_s", "cuts_s"),
    [
        pytest.param(25, [20], marks=pytest.mark.long, id="25"),
        pytest.param(45, [5, 15, 40], marks=pytest.mark.slow, id="45"),
    ],
)
def test_a_cut_that_is_shorter_than_the_timeout_restarts_nothing(
    cluster: NetCluster, timeout_s: int, cuts_s: list[int]
) -> None:
    pids = cluster.pids()
    # A worker is not restarted anyway while etcd is new.
    check_nothing_restarts(cluster, pids, 15)
    for cut_s in cuts_s:
        cluster.switch.cut("n1")
        try:
            check_nothing_restarts(cluster, pids, cut_s)
            peer = cluster["n0"].status()["peers"]["n1"]
        finally:
            cluster.switch.mend("n1")
        assert cut_s < 15 or (peer["connection"] == "no-answer" and peer["absent_since"])
        check_nothing_restarts(cluster, pids, 2 * cut_s if timeout_s == 45 else 5)
        cluster.wait("all serving", lambda: cluster.is_serving() and cluster["n0"].status()["peers"]["n1"]["up"])
    assert cluster.pids() == pids
    assert cluster["n1"].find_events("lease-expired")

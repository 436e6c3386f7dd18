"""Two daemons, each in a network namespace of its own, and the network between them cut."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.support.cluster import RunningCluster, cluster_of
from tests.support.netns import NetCluster, Switch, address
from tests.support.node import manage

Network = tuple[RunningCluster, Switch, int]
CUTS_S = {25: (20,), 45: (5, 15, 40)}
"""By `network.timeout`."""
pytestmark = pytest.mark.timeout(900)


@pytest.fixture(
    scope="module", params=[pytest.param(25, marks=pytest.mark.long), pytest.param(45, marks=pytest.mark.slow)]
)
def network(request: pytest.FixtureRequest) -> Iterator[Network]:
    text = cluster_of(2, at=address, first=21000, more=f"network: {{timeout: {request.param}s}}")
    with manage(NetCluster(text.replace(", node_timeout: 5s, node_dead_timeout: 10s", ""), ["n0", "n1"])) as cluster:
        cluster.wait_ready(150)
        yield cluster, cluster.switch, request.param


def check_nothing_restarts(cluster: RunningCluster, pids: dict[str, int], duration_s: float) -> None:
    deadline = time.monotonic() + duration_s
    cluster.wait(
        "time without a restart", lambda: cluster.pids() != pids or time.monotonic() > deadline, duration_s + 30
    )
    assert cluster.pids() == pids, "\n".join(node.tail() for node in cluster.nodes.values())


def test_a_cut_that_is_shorter_than_the_timeout_restarts_nothing(network: Network) -> None:
    cluster, switch, timeout_s = network
    pids = cluster.pids()
    # A worker is not restarted anyway while etcd is new.
    check_nothing_restarts(cluster, pids, 15)
    for cut_s in CUTS_S[timeout_s]:
        switch.cut("n1")
        try:
            check_nothing_restarts(cluster, pids, cut_s)
            peer = cluster["n0"].status()["peers"]["n1"]
        finally:
            switch.mend("n1")
        assert cut_s < 15 or (peer["connection"] == "no-answer" and peer["absent_since"])
        check_nothing_restarts(cluster, pids, 2 * cut_s if timeout_s == 45 else 5)
        cluster.wait("all serving", lambda: cluster.is_serving() and cluster["n0"].status()["peers"]["n1"]["up"])
    assert cluster.pids() == pids
    assert cluster["n1"].find_events("lease-expired")


def test_after_the_timeout_the_group_waits_for_the_node_and_restarts_once(network: Network) -> None:
    cluster, switch, timeout_s = network
    before, generation = cluster.pids(), cluster.get_running_generation()
    switch.cut("n1")
    cut_at = time.monotonic()
    try:
        cluster.wait("the stop", lambda: cluster["n0"].status()["groups"]["serve"]["state"] == "stopping", 100)
        print(f"the group stops after {time.monotonic() - cut_at:.1f} s")
        assert time.monotonic() - cut_at > timeout_s
        status = cluster["n0"].status()
        assert [(c["kind"], c["node"]) for c in status["incidents"][0]["culprits"]] == [("node-lost", "n1")]
        assert status["groups"]["serve"]["failures"] == 0
        if timeout_s == 45:
            cluster.wait("the end of the isolated worker", lambda: time.monotonic() > cut_at + 150, 200)
        # Without etcd, the node itself stops nothing.
        assert cluster["n1"].pids()["rank/serve/1"] == before["n1 rank/serve/1"]
    finally:
        switch.mend("n1")
    restarted = {(generation + 1, "running")}
    cluster.wait("one restart", lambda: cluster.is_serving() and cluster.get_generations() == restarted, 240)
    kept = {name for name, pid in cluster.pids().items() if pid == before[name]}
    assert kept - {"n1 worker"} == {"n0 etcd", "n0 worker"}, cluster["n0"].tail()

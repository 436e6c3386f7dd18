"""Several daemons lose their connection to etcd: running groups are not affected, and a postponed restart comes once.

It is an external etcd, so that daemons and workers reach it through the same proxy. YRNODE_TEST_NODES sets the number
of nodes (default: 3). The tests share one cluster, which is serving at the end of each.

A worker exits after an outage of `node_dead_timeout` if another worker reaches etcd before it. So that time is longer
here than all outages. A worker may also never report `ready` again (once in 14 outages): its node restarts it alone.
"""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file
from tests.support.etcd import start_etcd
from tests.support.proxy import Switched
from tests.support.waiting import repeat_for

NODES = int(os.environ.get("YRNODE_TEST_NODES", "3"))
LEASE_S = 5.0
pytestmark = [pytest.mark.slow, pytest.mark.heavy]


class ClusterBehindProxy:
    def __init__(self, c: RunningCluster, proxy: Switched) -> None:
        self.c, self.proxy = c, proxy

    def begin_outage(self) -> None:
        self.proxy.cut()
        self.c.wait("all nodes without etcd", lambda: not any(self.list_availability()), 30)

    def list_availability(self) -> list[bool]:
        return [n.status()["etcd"]["available"] for n in self.c.nodes.values()]

    def is_healthy(self) -> bool:
        checks = [v for n in self.c.nodes.values() for v in n.component("worker")["checks"].values()]
        return all(self.list_availability()) and self.c.is_serving() and all(c["status"] == "ok" for c in checks)


@pytest.fixture(scope="module")
def whole() -> Iterator[ClusterBehindProxy]:
    with tempfile.TemporaryDirectory(prefix="yrs-", dir="/tmp") as directory, start_etcd(Path(directory)) as etcd:
        proxy = Switched(etcd.url)
        try:
            file = cluster_file(NODES, cache=True, etcd={"external": [proxy.url]})
            with cluster(file.changed({"datasystem.node_dead_timeout": "60s"}), NODES) as c:
                c.wait_ready(60 + 20 * NODES)
                yield ClusterBehindProxy(c, proxy)
        finally:
            proxy.close()


@pytest.fixture
def lab(whole: ClusterBehindProxy) -> ClusterBehindProxy:
    whole.c.wait("all healthy", whole.is_healthy, 120)
    if whole.c["n0"].status()["groups"]["serve"]["failures"]:
        n = whole.c.get_running_generation()
        assert whole.c["n0"].cli("restart", "serve", "--yes").returncode == 0
        whole.c.wait(
            "a new generation", lambda: whole.is_healthy() and whole.c.get_generations() == {(n + 1, "running")}, 120
        )
    return whole


def test_an_outage_of_more_than_two_leases_restarts_nothing(lab: ClusterBehindProxy) -> None:
    before, n, cache = lab.c.pids(), lab.c.get_running_generation(), lab.c.get_running_generation("cache")
    lab.proxy.cut()
    for _ in repeat_for(2 * LEASE_S + 2):
        assert lab.c.pids("rank") == {k: v for k, v in before.items() if " rank/" in k}
    lab.proxy.open()
    lab.c.wait("all healthy", lab.is_healthy, 100)
    for _ in repeat_for(LEASE_S + 2):
        assert lab.c.get_generations() == {(n, "running")}
    assert (lab.c.get_running_generation(), lab.c.get_running_generation("cache")) == (n, cache)
    check_only_unregistered_workers_restarted(lab, before, lab.c.pids())


def check_only_unregistered_workers_restarted(
    lab: ClusterBehindProxy, before: dict[str, int], after: dict[str, int]
) -> None:
    """No other components than workers whose own key did not become `ready` again."""
    assert after.keys() == before.keys()
    for name in (k for k in before if after[k] != before[k]):
        node, _, component = name.partition(" ")
        assert component == "worker"
        stop = [e for e in lab.c[node].events() if (e["target"], e["type"]) == ("worker", "stopping")][-1]
        assert ("registration" in stop["message"], "recover" in stop["detail"]) == (True, True)


@pytest.mark.parametrize("state", ["stopping", "running"])
def test_an_outage_during_a_restart(lab: ClusterBehindProxy, state: str) -> None:
    before, n = lab.c.pids(), lab.c.get_running_generation()
    os.kill(before["n1 rank/serve/1"], signal.SIGKILL)
    node = lab.c["n0"].status
    lab.c.wait(f"generation {n + 1} {state}", lambda: get_serve_state(node()) == (n + 1, state), 60)
    lab.begin_outage()
    lab.proxy.open()
    check_restarted_once(lab, before, n)


def get_serve_state(status: dict[str, dict[str, dict[str, object]]]) -> tuple[object, object]:
    serve = status["groups"]["serve"]
    return serve["generation"], serve["state"]


def check_restarted_once(lab: ClusterBehindProxy, before: dict[str, int], n: int) -> None:
    """Every rank has one new instance, and no other component has."""
    lab.c.wait(
        f"generation {n + 1}", lambda: lab.is_healthy() and lab.c.get_generations() == {(n + 1, "running")}, 120
    )
    after = lab.c.pids()
    ranks = {k for k in before if " rank/" in k}
    assert [k for k in ranks if after[k] == before[k]] == []
    check_only_unregistered_workers_restarted(
        lab, *({k: v for k, v in pids.items() if k not in ranks} for pids in (before, after))
    )
    assert lab.c.list_restarts().count(n + 1) == 1

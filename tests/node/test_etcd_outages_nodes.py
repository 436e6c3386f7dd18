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
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.store.conftest import TEMPORARY_ERRORS
from tests.support.cluster import RunningCluster, cluster, cluster_of
from tests.support.etcd import start_etcd
from tests.support.proxy import Switched, http_answer
from tests.support.waiting import repeat_for

NODES = int(os.environ.get("YRNODE_TEST_NODES", "3"))
LEASE_S = 5.0
pytestmark = pytest.mark.slow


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
            head, _, rest = cluster_of(NODES).partition("etcd: {")
            text = f"{head}etcd: {{external: ['{proxy.url}']}}{rest[rest.index(chr(10)) :]}"
            text = text.replace("node_dead_timeout: 10s", "node_dead_timeout: 60s")
            with cluster(text, NODES) as c:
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


FAULTS: dict[str, tuple[Callable[[Switched], None], Callable[[Switched], None], float]] = {
    **{f"cut {s} s": (Switched.cut, Switched.open, s) for s in (2, 4, 6, 12, 30)},
    "late": (lambda p: p.delay(2.0), lambda p: p.delay(0), 7),
    "half-open": (Switched.hold, Switched.release, 7),
    **{
        answer: (lambda p, a=answer: p.say(http_answer(*TEMPORARY_ERRORS[a])), lambda p: (p.cut(), p.open()), 7)
        for answer in ("500 text", "503 html", "500 unknown code")
    },
}


@pytest.mark.parametrize("fault", FAULTS)
def test_nothing_restarts(lab: ClusterBehindProxy, fault: str) -> None:
    begin, end, seconds = FAULTS[fault]
    before, n, cache = lab.c.pids(), lab.c.get_running_generation(), lab.c.get_running_generation("cache")
    begin(lab.proxy)
    for _ in repeat_for(seconds):
        assert lab.c.pids("rank") == {k: v for k, v in before.items() if " rank/" in k}
    end(lab.proxy)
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


def test_a_rank_that_exits_during_an_outage_causes_one_restart_afterwards(lab: ClusterBehindProxy) -> None:
    before, n = lab.c.pids(), lab.c.get_running_generation()
    lab.begin_outage()
    os.kill(before["n1 rank/serve/1"], signal.SIGKILL)
    lab.c.wait("it waits", lambda: lab.c["n1"].component("rank/serve/1")["waiting_for"], 30)
    others = {k: v for k, v in before.items() if k != "n1 rank/serve/1"}
    for _ in repeat_for(LEASE_S + 1):
        assert {k: v for k, v in lab.c.pids().items() if k in others} == others
    lab.proxy.open()
    check_restarted_once(lab, before, n)


@pytest.mark.parametrize("state", ["stopping", "running"])
def test_an_outage_during_a_restart(lab: ClusterBehindProxy, state: str) -> None:
    before, n = lab.c.pids(), lab.c.get_running_generation()
    os.kill(before["n1 rank/serve/1"], signal.SIGKILL)
    node = lab.c["n0"].status
    lab.c.wait(f"generation {n + 1} {state}", lambda: get_serve_state(node()) == (n + 1, state), 60)
    lab.proxy.cut()
    lab.c.wait("all nodes without etcd", lambda: not any(lab.list_availability()), 30)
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

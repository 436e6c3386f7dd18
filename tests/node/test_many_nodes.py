"""Three daemons with one rank of a data-parallel group each.

The tests share one cluster, which serves at the end of each.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file
from tests.support.keys import reset_failures
from tests.support.node import RunningNode

NODES = 3
pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def whole() -> Iterator[RunningCluster]:
    with cluster(cluster_file(NODES), NODES) as found:
        yield found


@pytest.fixture
def serving(whole: RunningCluster) -> RunningCluster:
    """The cluster of all tests, when it is serving again and has no failures that count."""
    whole.wait("all serving", whole.is_serving, 120)
    reset_failures(whole["n0"])
    return whole


def rank(i: int) -> str:
    return f"n{i} rank/serve/{i}"


def wait_for_generation(c: RunningCluster, n: int, seconds: float = 90.0) -> None:
    c.wait(f"generation {n} serving", lambda: c.is_serving() and c.get_generations() == {(n, "running")}, seconds)


def check_others_unchanged(before: dict[str, int], after: dict[str, int]) -> None:
    kept = {name: pid for name, pid in before.items() if " rank/" not in name}
    assert {name: after.get(name) for name in kept} == kept


def test_all_nodes_see_each_other(serving: RunningCluster) -> None:
    ready = dict.fromkeys(serving.nodes, "ready")
    for name, node in serving.nodes.items():
        node.wait("all phases", lambda node=node: node.status()["groups"]["serve"]["phases"] == ready)
        s = node.status()
        assert {peer for peer, p in s["peers"].items() if p["up"]} == set(serving.nodes) - {name}
        assert [p["differences"] for p in s["peers"].values()] == [[]] * (NODES - 1)


def test_a_daemon_that_is_killed_during_a_restart(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    os.kill(before[rank(1)], signal.SIGKILL)
    node = serving["n2"]
    node.wait(f"generation {n + 1} stopping", lambda: (n + 1, "stopping") == get_serve_state(node), 60)
    node.kill()
    node.start()
    wait_for_generation(serving, n + 1)
    check_others_unchanged(before, serving.pids())


def get_serve_state(node: RunningNode) -> tuple[int, str]:
    g = node.status()["groups"].get("serve")
    return (g["generation"], g["state"]) if g else (0, "")


def test_the_others_wait_for_a_stopped_node_and_name_it(serving: RunningCluster) -> None:
    n = serving.get_running_generation()
    node = serving["n2"]
    assert node.stop() == 0
    assert node.left() == []

    def named() -> bool:
        s = serving["n0"].status()["groups"]["serve"]
        return s["state"] == "stopping" and any("n2" in w for w in s["waiting_for"])

    serving.wait("n0 waits for n2", named, 60)
    serving.wait("the cause", lambda: "shut" in serving["n0"].status()["groups"]["serve"]["cause"], 60)
    node.start()
    wait_for_generation(serving, n + 1)


def test_another_node_is_stopped_and_started_but_not_fenced_while_its_daemon_runs(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    assert serving["n0"].cli("stop", "n2", "--yes").returncode == 0
    serving.wait("n2 stopped", lambda: serving["n0"].status()["groups"]["serve"]["phases"].get("n2") == "stopped")
    refused = serving["n0"].cli("fence", "n2", "--confirm-off")
    assert (refused.returncode, "n2" in refused.stderr) == (1, True)
    assert serving["n1"].cli("start", "n2", "--yes").returncode == 0
    serving.wait("serving", lambda: serving.is_serving() and serving.get_running_generation() > n, 90)
    check_others_unchanged(before, serving.pids())

"""Invariant O: the culprit in the group record is what the simulation has hit. `pytest -s` prints the counts.

Ranks exit here without a signal, like their victims, so only times and absences can identify them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from tests.simulation.faults import FIRST_START_S, FaultInjection
from tests.simulation.processes import GROUP
from tests.simulation.simulated_cluster import SimulatedCluster, SyncRules
from tests.simulation.simulated_node import SimulatedNode
from yrnode.explain.incidents import culprit

pytestmark = pytest.mark.long

RUNS, NODES, TIMEOUT_S = 200, 4, 900
MAX_WRONG_SHARE = 0.02
History = Callable[[FaultInjection, SimulatedNode, SimulatedNode], set[str]]
"""Injects faults into a node and perhaps another one, and returns the true culprits."""


def name_rank(node: SimulatedNode) -> set[str]:
    return {f"{node.get_rank(GROUP)} on {node.name}"}


def rank_exits(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    node.cluster.run(node.cluster.now + node.cluster.draw(0.0, 1.0))
    node.cluster.exit_process(node, node.get_rank(GROUP))
    return name_rank(node)


def rank_freezes(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    node.cluster.freeze_rank(node, GROUP)
    return name_rank(node)


def machine_is_lost(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    faults.host_is_lost(node)
    return {f"node {node.name}"}


def machine_reboots(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    faults.host_reboots(node)
    return {f"node {node.name}"}


def network_is_cut_for_long(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    cluster = node.cluster
    node.cut_until = node.disconnected_until = cluster.now + cluster.draw(60.0, 120.0)
    for group in cluster.groups:
        cluster.failures[group, 1] = "the network is cut"
    # A rank on either side may fail before the network timeout.
    victim = cluster.random.choice([node, other])
    cluster.schedule(
        cluster.now + cluster.draw(1.0, 45.0), lambda: cluster.exit_process(victim, victim.get_rank(GROUP))
    )
    return {f"node {node.name}"}


def rank_exits_without_etcd(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    faults.etcd_is_unavailable(node)
    return rank_exits(faults, node, other)


def rank_exits_while_cut_off_from_etcd(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    faults.node_is_disconnected(node.cluster.random.choice([node, other]))
    return rank_exits(faults, node, other)


def rank_exits_without_other_daemon(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    faults.daemon_exits(other)
    return rank_exits(faults, node, other)


def rank_exits_without_own_daemon(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    faults.daemon_exits(node)
    return rank_exits(faults, node, other)


def rank_and_machine_fail(faults: FaultInjection, node: SimulatedNode, other: SimulatedNode) -> set[str]:
    return rank_exits(faults, node, other) | machine_reboots(faults, other, node)


MIN_RIGHT_SHARES: dict[History, float] = {
    rank_exits: 0.95,
    rank_freezes: 0.7,
    machine_is_lost: 0.95,
    machine_reboots: 0.95,
    network_is_cut_for_long: 0.95,
    rank_exits_without_etcd: 0.95,
    rank_exits_while_cut_off_from_etcd: 0.95,
    rank_exits_without_other_daemon: 0.4,
    rank_exits_without_own_daemon: 0.3,
    rank_and_machine_fail: 0.95,
}
"""Naming all ranks would never be wrong. The time of an exit is not known if no daemon has seen it."""


def evaluate_run(history: History, seed: int) -> str:
    """In every second run the clocks differ by up to 6 s, and in every fourth one a coupled group restarts too."""
    cluster = SimulatedCluster(NODES, seed, SyncRules(probes_often=True), coupled=seed % 4 == 1)
    for node in cluster.nodes.values():
        node.host_up, node.clock_error_s = True, cluster.random.choice([-3.0, 0.0, 3.0]) * (seed % 2)
        node.start_daemon()
    cluster.run(FIRST_START_S + cluster.draw(0.0, 2.0))
    guilty = history(FaultInjection(cluster, 0.0, []), *cluster.random.sample(list(cluster.nodes.values()), 2))
    for _ in range(TIMEOUT_S):
        cluster.run(cluster.now + 1.0)
        for incident in cluster.incidents.values():
            named = {cause.culprit for cause in incident.culprits}
            return "right" if named <= guilty else "ambiguous" if named & guilty else "wrong"
    raise AssertionError(f"no incident in seed {seed}")


@pytest.mark.parametrize("history", MIN_RIGHT_SHARES)
def test_the_culprit_is_what_was_hit(history: History) -> None:
    counts = Counter(evaluate_run(history, seed) for seed in range(RUNS))
    print(f"\n{history.__name__}: {RUNS} runs, {dict(counts)}")
    assert counts["wrong"] <= MAX_WRONG_SHARE * RUNS
    assert counts["right"] >= MIN_RIGHT_SHARES[history] * RUNS


def test_the_first_cause_alone_is_often_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(culprit, "find_culprits", lambda incident, snapshot: incident)
    assert [evaluate_run(machine_is_lost, seed) for seed in range(20)].count("wrong") > 10

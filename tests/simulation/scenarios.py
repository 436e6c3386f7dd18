"""Faults that have broken weaker versions of the group protocol."""

from __future__ import annotations

from dataclasses import dataclass, replace

from tests.simulation.faults import FaultInjection
from tests.simulation.processes import GROUP
from tests.simulation.simulated_cluster import SimulatedCluster, SyncRules
from tests.simulation.simulated_node import SimulatedNode


@dataclass(frozen=True)
class Scenario:
    """`early`: faults begin during the first start. `coupled`: two groups restart together."""

    nodes: int
    kinds: tuple[str, ...]
    count: int
    early: bool = False
    coupled: bool = False


_RESTORED = ("etcd_is_unavailable", "etcd_is_backed_up", "etcd_is_restored")
_STOPS = ("operator_stops_group", "operator_stops_node")

SCENARIOS = {
    "first start": Scenario(3, ("daemon_exits", "lease_expires", "host_reboots"), 3, early=True),
    "faults of every kind": Scenario(
        2, ("rank_exits", "rank_hangs", "daemon_exits", "host_reboots", "lease_expires"), 5
    ),
    "a node is lost": Scenario(2, ("rank_exits", "rank_hangs", "host_is_lost", "host_reboots"), 4),
    "etcd is emptied": Scenario(2, ("rank_exits", "host_reboots", "daemon_exits", "etcd_is_emptied"), 5),
    "etcd is emptied during the first start": Scenario(
        2, ("rank_exits", "daemon_exits", "etcd_is_emptied"), 4, early=True
    ),
    "etcd is restored": Scenario(2, ("rank_exits", "host_reboots", "daemon_exits", *_RESTORED), 6),
    "etcd is restored during the first start": Scenario(2, ("daemon_exits", *_RESTORED), 6, early=True),
    "etcd is restored after a requested restart": Scenario(2, ("operator_restarts", *_RESTORED), 6),
    "an operator stops a node": Scenario(2, ("rank_exits", "daemon_exits", "operator_stops_node"), 4),
    "an operator stops the group": Scenario(3, ("rank_exits", "daemon_exits", "operator_stops_group"), 4),
    "a pause": Scenario(2, ("rank_exits", "daemon_exits", "lease_expires", "operator_pauses"), 5),
    "a pause while etcd is emptied": Scenario(
        2, ("rank_exits", "daemon_exits", "etcd_is_emptied", "operator_pauses"), 5
    ),
    "a fence": Scenario(2, ("daemon_exits", "host_is_lost", "rank_exits", "host_reboots"), 5),
    "a node leaves the cluster file": Scenario(3, ("lease_expires", "daemon_exits", "node_leaves_cluster_file"), 4),
    "a node leaves the cluster file and is fenced": Scenario(
        3, ("host_is_lost", "daemon_exits", "node_leaves_cluster_file"), 4
    ),
    "yrnode exits during a start": Scenario(2, ("daemon_exits", "host_reboots"), 3, early=True),
    "starts that never complete": Scenario(2, ("rank_exits", "rank_exits", "daemon_exits", "start_stalls"), 5),
    "repeated failures while etcd is emptied": Scenario(
        2, ("rank_exits", "rank_exits", "rank_exits", "etcd_is_emptied"), 6
    ),
    "coupled groups": Scenario(2, ("rank_exits", "rank_hangs", "daemon_exits"), 6, coupled=True),
    "coupled groups and operators": Scenario(2, ("rank_exits", "operator_restarts", *_STOPS), 5, coupled=True),
    "coupled groups while etcd loses data": Scenario(
        2, ("rank_exits", "rank_exits", "host_reboots", "etcd_is_emptied", *_RESTORED), 6, coupled=True
    ),
    "another protocol version": Scenario(
        3, ("rank_exits", "daemon_exits", "protocol_changes", "protocol_changes"), 5
    ),
    "three nodes": Scenario(3, ("rank_exits", "host_reboots", "daemon_exits", "etcd_is_emptied"), 4),
}


def use_outdated_fence(seed: int) -> None:
    """The fence of n1 is removed while n0, which relies on it, receives no updates.

    n1 has left the cluster file, but its rank still runs.
    """
    cluster, n0, n1 = _create_pair(seed)
    cluster.removed_node = "n1"
    n1.stop_daemon()
    n0.state.restore_group(replace(n0.state.groups[GROUP], nodes=("n0",)))
    cluster.run(cluster.now + 8.0)
    cluster.etcd.add_fence("n1")
    cluster.notify_watchers()
    cluster.run(cluster.now + 1.0)
    n0.watch_stalled_until = cluster.now + 3.5
    n1.start_daemon()
    cluster.run(cluster.now + 0.3)
    n0.restart_group()
    cluster.run(cluster.now + 60.0)


def miss_a_pause(seed: int) -> None:
    """A rank of n0 exits after an operator has paused the cluster on n1, but before n0 has read that."""
    cluster, n0, n1 = _create_pair(seed)
    n0.watch_stalled_until = cluster.now + 1.5
    n1.request("all", paused=True)
    cluster.run(cluster.now + 0.3)
    cluster.exit_process(n0, n0.get_rank(GROUP))
    cluster.run(cluster.now + 20.0)


def start_second_ring(seed: int, rules: SyncRules | None = None) -> None:
    """A worker exits after etcd was emptied, but before its node knows that. The other worker still runs."""
    cluster, n0, _ = _create_pair(seed, rules)
    n0.watch_stalled_until = cluster.now + 30.0
    FaultInjection(cluster, 1.0, []).etcd_is_emptied(n0)
    cluster.run(cluster.now + 0.5)
    cluster.exit_process(n0, "worker")
    cluster.run(cluster.now + 60.0)


def _create_pair(seed: int, rules: SyncRules | None = None) -> tuple[SimulatedCluster, SimulatedNode, SimulatedNode]:
    """Return a cluster of two nodes after its first start."""
    cluster = SimulatedCluster(2, seed, rules)
    for node in cluster.nodes.values():
        node.host_up = True
        node.start_daemon()
    cluster.run(40.0)
    cluster.operators_interfere = True
    return cluster, cluster.nodes["n0"], cluster.nodes["n1"]

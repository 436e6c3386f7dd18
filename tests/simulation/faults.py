"""Random faults for a simulated cluster: exits, hangs, interrupted connections, lost data, and operators."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from tests.simulation import invariants
from tests.simulation.processes import CACHE, GROUP, get_group
from tests.simulation.simulated_cluster import SimulatedCluster, SyncRules
from tests.simulation.simulated_node import RECONCILE_PERIOD_S, SimulatedNode
from yrnode.model.cluster import ClusterState
from yrnode.model.revision import Revision
from yrnode.policy.cluster import cluster_sync

FIRST_START_S, FAULTS_S = 60.0, 200.0
"""How long the first start may take, and how long faults are injected after it."""
REST_TIMEOUT_S = 4000.0
"""After the last fault a group must come to rest within this time, which is enough for three failed starts."""
CHECK_PERIOD_S = 5.0


class FaultInjection:
    """Injects random faults for `duration_s`. `kinds`: names of methods below, repeated for frequent ones."""

    def __init__(self, cluster: SimulatedCluster, duration_s: float, kinds: Sequence[str]) -> None:
        self._cluster, self._duration_s, self._kinds = cluster, duration_s, kinds
        self._backup: tuple[ClusterState, dict[str, Revision]] | None = None

    def start(self, count: int) -> None:
        for _ in range(count):
            kind = self._cluster.random.choice(self._kinds)
            self._schedule(self._cluster.draw(0.0, self._duration_s), lambda k=kind: self._inject(k))

    def _inject(self, kind: str) -> None:
        node = self._cluster.nodes[self._cluster.random.choice(self._cluster.node_names)]
        self._cluster.log(f"INJECT {kind} {node.name}")
        getattr(self, kind)(node)

    # Ranks and workers

    def rank_exits(self, node: SimulatedNode) -> None:
        self._cluster.exit_process(node, node.get_rank(self._cluster.choose_group()))

    def rank_hangs(self, node: SimulatedNode) -> None:
        self._cluster.freeze_rank(node, self._cluster.choose_group())

    def start_stalls(self, node: SimulatedNode) -> None:
        """Only the start timeout detects this."""
        node.next_start_stalls = True

    def worker_exits(self, node: SimulatedNode) -> None:
        self._cluster.exit_process(node, "worker")

    # yrnode and the host

    def daemon_exits(self, node: SimulatedNode) -> None:
        if node.daemon_up:
            node.stop_daemon()
            self._schedule(self._cluster.random.choice([0.3, 3.0, 30.0, 90.0]), lambda: self.start_daemon(node))

    def host_reboots(self, node: SimulatedNode) -> None:
        if node.host_up:
            self._stop_host(node)
            self._schedule(self._cluster.draw(5.0, 120.0), lambda: self._start_host(node))

    def host_is_lost(self, node: SimulatedNode) -> None:
        """The host stays down until an operator has fenced it and brings it back."""
        if node.host_up and not any(other.is_lost for other in self._cluster.nodes.values()):
            self._stop_host(node)
            node.is_lost = True
            self._schedule(self._cluster.draw(20.0, 100.0), lambda: self._fence(node))

    def protocol_changes(self, node: SimulatedNode) -> None:
        """An upgrade to another protocol version, one node after the other."""
        self._upgrade(node, self._cluster.protocol_version + 1)
        self._schedule(self._cluster.draw(5.0, 60.0), self._upgrade_all)

    def _upgrade_all(self) -> None:
        cluster = self._cluster
        cluster.protocol_version = max(node.protocol_version for node in cluster.nodes.values())
        for node in cluster.nodes.values():
            self._schedule(cluster.draw(0.0, 20.0), lambda n=node: self._upgrade(n, cluster.protocol_version))

    def _upgrade(self, node: SimulatedNode, version: int) -> None:
        if node.protocol_version != version:
            node.protocol_version = version
            if node.daemon_up:
                node.stop_daemon()
                self._schedule(self._cluster.draw(0.3, 3.0), lambda: self.start_daemon(node))

    def start_daemon(self, node: SimulatedNode) -> None:
        if node.host_up and not node.daemon_up:
            node.start_daemon()
            self._cluster.run_checks(node)

    def _stop_host(self, node: SimulatedNode) -> None:
        failures = self._cluster.failures
        for name, process in node.processes.items():
            if process.state in ("starting", "stuck", "serving"):
                failures.setdefault((get_group(name), process.generation), f"{node.name} went down")
        for group in node.state.groups.keys() - {CACHE}:
            failures.setdefault((group, node.state.groups[group].started_generation), f"{node.name} went down")
        node.stop_host()

    def _start_host(self, node: SimulatedNode) -> None:
        if not node.host_up:
            node.host_up, node.is_lost = True, False
            node.start_daemon()

    def _fence(self, node: SimulatedNode) -> None:
        if node.is_lost and self._cluster.etcd.available:
            self._cluster.etcd.add_fence(node.name)
            self._cluster.notify_watchers()
        self._schedule(self._cluster.draw(10.0, 200.0), lambda: self._start_host(node))

    # The connection to etcd, and etcd

    def node_is_disconnected(self, node: SimulatedNode) -> None:
        until = self._cluster.now + self._cluster.random.choice([0.5, 3.0, 12.0, 40.0])
        node.disconnected_until = max(node.disconnected_until, until)
        node.disconnected = True

    def network_is_cut(self, node: SimulatedNode) -> None:
        """For less than the network timeout, so it must restart nothing."""
        if self._cluster.now > node.cut_until + 2 * RECONCILE_PERIOD_S:
            node.cut_until = self._cluster.now + self._cluster.random.choice([5.0, 15.0, 44.0])
            node.disconnected_until, node.disconnected = max(node.disconnected_until, node.cut_until), True

    def watch_stalls(self, node: SimulatedNode) -> None:
        node.watch_stalled_until = self._cluster.now + self._cluster.random.choice([1.0, 6.0, 20.0])

    def watches_are_slow(self, _: SimulatedNode) -> None:
        self._cluster.delayed_share = self._cluster.random.choice([0.3, 0.9])
        self._schedule(20.0, lambda: setattr(self._cluster, "delayed_share", 0.0))

    def lease_expires(self, node: SimulatedNode) -> None:
        if self._cluster.etcd.available:
            self._cluster.etcd.expire_lease(node.name)
            node.lease_valid_until = -1.0
            self._cluster.notify_watchers()

    def etcd_is_unavailable(self, _: SimulatedNode) -> None:
        self._interrupt_etcd(self._cluster.random.choice([1.0, 6.0, 12.0, 30.0]), lambda: None)

    def etcd_is_emptied(self, _: SimulatedNode) -> None:
        def delete_data() -> None:
            self._cluster.etcd.delete_data()
            self._cluster.etcd.ring.clear()

        self._interrupt_etcd(self._cluster.draw(1.0, 8.0), delete_data)

    def etcd_is_backed_up(self, _: SimulatedNode) -> None:
        self._backup = self._cluster.etcd.state, dict(self._cluster.etcd.texts)

    def etcd_is_restored(self, _: SimulatedNode) -> None:
        backup = self._backup
        if backup is None:
            return

        def restore() -> None:
            self._cluster.etcd.state, self._cluster.etcd.texts = backup[0], dict(backup[1])
            # The leases of the backup expire, and the nodes register again.
            for name in self._cluster.node_names:
                self._cluster.etcd.expire_lease(name)

        self._interrupt_etcd(self._cluster.draw(1.0, 8.0), restore)

    def _interrupt_etcd(self, seconds: float, change: Callable[[], None]) -> None:
        """Make etcd unavailable, and change its data before it returns."""
        etcd, nodes = self._cluster.etcd, self._cluster.nodes.values()
        if not etcd.available:
            return
        etcd.available = False
        for node in nodes:
            node.disconnected = True

        def resume() -> None:
            change()
            etcd.available = True
            for node in nodes:
                # After an outage, etcd extends all leases.
                node.lease_expires_at = self._cluster.now + cluster_sync.LEASE_TTL_S

        self._schedule(seconds, resume)

    # Operators

    def operator_restarts(self, node: SimulatedNode) -> None:
        if node.daemon_up:
            self._cluster.operators_interfere = True
            node.restart_group(self._cluster.choose_group())

    def operator_stops_node(self, node: SimulatedNode) -> None:
        self._request_for_a_while(node, node.name, {"run": False}, {"run": True})

    def operator_stops_group(self, node: SimulatedNode) -> None:
        self._request_for_a_while(node, self._cluster.choose_group(), {"run": False}, {"run": True})

    def operator_pauses(self, node: SimulatedNode) -> None:
        self._request_for_a_while(node, "all", {"paused": True}, {"paused": False})

    def _request_for_a_while(
        self, node: SimulatedNode, target: str, request: dict[str, bool], end: dict[str, bool]
    ) -> None:
        self._request(node, target, request)
        self._schedule(self._cluster.draw(5.0, 60.0), lambda: self._request(node, target, end))

    def _request(self, node: SimulatedNode, target: str, request: dict[str, bool]) -> None:
        if node.daemon_up and node.host_up:
            self._cluster.operators_interfere |= request != {"run": True}
            node.request(target, **request)

    def node_leaves_cluster_file(self, node: SimulatedNode) -> None:
        """yrnode does not run on the removed node, but its rank does. An operator restarts the other nodes' ranks."""
        cluster = self._cluster
        if not node.host_up or len(cluster.node_names) < 3 or cluster.removed_node:
            return
        cluster.removed_node = node.name
        node.stop_daemon()
        others = [other for other in cluster.nodes.values() if other is not node]
        names = tuple(other.name for other in others)
        for other in others:
            if other.daemon_up:
                other.state.restore_group(replace(other.state.groups[GROUP], nodes=names))
                other.save()
        self.operator_restarts(others[0])
        self._schedule(cluster.draw(20.0, 60.0), lambda: self.start_daemon(node))

    # End

    def stop(self) -> None:
        """End all faults, and request that everything runs."""
        cluster = self._cluster
        self._upgrade_all()
        for node in cluster.nodes.values():
            node.disconnected_until = node.watch_stalled_until = -1.0
            node.next_start_stalls = False
            if node.host_up and not node.daemon_up:
                node.start_daemon()
        cluster.delayed_share, cluster.etcd.available = 0.0, True
        cluster.operators_interfere = True
        for node in cluster.nodes.values():
            requests = {**node.state.cluster.operator_requests, **node.state.operator_requests}
            for target, request in requests.items() if node.daemon_up else ():
                if request.paused or not request.should_run:
                    node.request(target, paused=False, run=True)

    def _schedule(self, delay_s: float, event: Callable[[], object]) -> None:
        self._cluster.schedule(self._cluster.now + delay_s, event)


ALL_FAULTS = (
    ["rank_exits"] * 4
    + ["rank_hangs", "worker_exits", "worker_exits", "daemon_exits", "daemon_exits", "host_reboots", "host_is_lost"]
    + ["node_is_disconnected", "network_is_cut", "watch_stalls", "watches_are_slow", "lease_expires"]
    + ["etcd_is_unavailable", "etcd_is_unavailable", "etcd_is_emptied", "etcd_is_backed_up", "etcd_is_restored"]
    + ["node_leaves_cluster_file"] * 2
    + ["operator_restarts", "operator_stops_node", "operator_stops_group", "operator_pauses", "protocol_changes"]
)
WITHOUT_OPERATORS = [kind for kind in ALL_FAULTS if not kind.startswith("operator")]


def simulate(
    seed: int,
    size: int,
    kinds: Sequence[str],
    count: int,
    *,
    early: bool = False,
    coupled: bool = False,
    rules: SyncRules | None = None,
) -> dict[str, str]:
    """Simulate a cluster from its first start, with random faults, until all groups have come to rest.

    Return the final state of each group. Raise InvariantViolation. `early`: faults begin during the first start.
    """
    cluster = SimulatedCluster(size, seed, rules, coupled=coupled)
    return run_faults(cluster, FaultInjection(cluster, 20.0 if early else FAULTS_S, kinds), count, early=early)


def run_faults(
    cluster: SimulatedCluster, faults: FaultInjection, count: int, *, early: bool = False
) -> dict[str, str]:
    for node in cluster.nodes.values():
        node.host_up = True
        cluster.schedule(cluster.draw(0.0, 5.0), lambda n=node: faults.start_daemon(n))
    cluster.run(1.0 if early else FIRST_START_S)
    faults.start(count)
    # Consequences of a fault, such as the return of a host, may take as long again.
    cluster.run(cluster.now + 2 * FAULTS_S)
    faults.stop()
    final = dict.fromkeys((*cluster.groups, CACHE), "")
    deadline = cluster.now + REST_TIMEOUT_S
    while cluster.now < deadline and not all(final.values()):
        cluster.run(cluster.now + CHECK_PERIOD_S)
        final = {group: invariants.get_final_state(cluster, group) for group in final}
    for group, state in final.items():
        if not state:
            reports = cluster.etcd.state.phase_reports(group)
            phases = {node: f"{report.phase.value} ({report.generation})" for node, report in reports.items()}
            cluster.fail(f"G: {group} does not come to rest: {cluster.etcd.state.records.get(group)}, {phases}")
    return final

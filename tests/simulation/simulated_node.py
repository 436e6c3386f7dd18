"""One node of the simulation: yrnode's real decisions and state, with simulated processes and a simulated etcd."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tests.simulation import invariants
from tests.simulation.processes import CACHE, GROUP, START_TIMEOUT_S, Process, create_spec
from tests.support.node_state import create_node_state, record_action
from yrnode.explain.incidents import fault_reports
from yrnode.model.action import Action, ComponentAction, PublishPhase, Write, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import fail, ok
from yrnode.model.cluster import PROTOCOL_VERSION, ClusterState, NodeRegistration, OperatorRequest
from yrnode.model.facts import Connection, GroupView
from yrnode.model.group import Phase
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import RUNNING, ComponentOperation, ComponentState, Tier
from yrnode.model.snapshot import Snapshot
from yrnode.node.decisions import decide_actions
from yrnode.node.operator import operator_requests
from yrnode.node.state import NodeState
from yrnode.policy import plan
from yrnode.policy.cluster import cluster_sync

if TYPE_CHECKING:
    from tests.simulation.simulated_cluster import SimulatedCluster

WALL_TIME = 1e9
OFFSETS_KNOWN_AFTER_S = 30.0
"""A new daemon measures the clocks of other nodes when they next publish their keys."""
WATCH_PERIOD_S = 2.0
RECONCILE_PERIOD_S = 15.0
"""If nothing happens. The real node reconciles more often, so it only acts earlier."""


class SimulatedNode:
    """`saved_groups` and `saved_requests` survive a reboot, and `processes` survive a restart of yrnode."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.host_up = self.daemon_up = False
        self.is_lost = False
        """The host stays down until an operator brings it back."""
        self.next_start_stalls = False
        self.clock_error_s = 0.0
        self.daemon_started_at = 0.0
        self.processes: dict[str, Process] = {}
        self.saved_groups: dict[str, GroupView] = {}
        self.saved_requests: dict[str, OperatorRequest] = {}
        self.known_data = cluster_sync.KnownEtcdData()
        self.protocol_version = PROTOCOL_VERSION
        self.daemon_number = 0
        """Counts restarts of yrnode: events for an earlier daemon are dropped."""
        self.lease_valid_until = -1.0
        """As the node knows it. etcd keeps the lease until `lease_expires_at`, which is never earlier."""
        self.lease_expires_at = -1.0
        self.disconnected_until = -1.0
        self.cut_until = -math.inf
        """Until then, no other node reaches it either."""
        self.watch_stalled_until = -1.0
        self.synced_at = -1.0
        self.disconnected = True
        self.connected_since = 0.0
        self.reconciled_at = 0.0
        self.next_reconcile: float | None = None
        self.state = self._create_state()

    def get_rank(self, group: str) -> str:
        return f"rank/{group}/{self.name}"

    def _create_state(self) -> NodeState:
        groups = self.cluster.groups
        specs = [create_spec("worker", "worker", Tier.CACHE, cache_group=CACHE)]
        specs += [create_spec(self.get_rank(group), "rank", Tier.ENGINE, group=group) for group in groups]
        layouts = {
            group: GroupLayout(
                tuple(n for n in self.cluster.node_names if n != self.cluster.removed_node or group != GROUP),
                coupled_groups=self.cluster.list_coupled_groups(group),
            )
            for group in groups
        }
        layouts[CACHE] = GroupLayout(self.cluster.node_names, is_cache=True)
        return create_node_state(specs, self.cluster.now, self.name, layouts)

    # Start and end of yrnode and of the host

    def start_daemon(self) -> None:
        """Load the saved state and adopt running processes, before anything is read from etcd."""
        now = self.cluster.now
        self.daemon_up, self.daemon_number = True, self.daemon_number + 1
        self.state = self._create_state()
        self.state.protocol_version = self.protocol_version
        self.daemon_started_at, self.state.wall_offset_s = now, WALL_TIME + self.clock_error_s
        self.known_data = cluster_sync.KnownEtcdData(*self.known_data.persistent_part)
        for name in self.saved_groups.keys() & self.state.groups.keys():
            saved = self.saved_groups[name]
            self.state.groups[name] = replace(
                self.state.groups[name],
                record=saved.record,
                started_generation=saved.started_generation,
                clean_generation=saved.clean_generation,
                stopped_on_purpose=saved.stopped_on_purpose,
                record_read_at=now,
                ended=saved.ended,
            )
        for target, request in self.saved_requests.items():
            self.state.accept_request(target, request)
        for name, process in self.processes.items():
            self._adopt(name, process)
        for group in self.state.groups.values():
            self.state.restore_group(fault_reports.add_missing_members(group, self.state.create_snapshot(now)))
        # A new daemon has its own lease and registers the node again.
        self.lease_valid_until, self.synced_at, self.disconnected = -1.0, -1.0, True
        self._connect(self.daemon_number)

    def _adopt(self, name: str, process: Process) -> None:
        now = self.cluster.now
        is_ready, is_worker = process.state == "serving", name == "worker"
        self.state.adopt_component(
            replace(
                self.state.components[name],
                state=ComponentState.READY if is_ready else ComponentState.STARTING,
                since=now,
                cause=Cause(Reason.START, "adopted"),
                instance=f"p{process.number}",
                generation=1 if is_worker else process.generation,
                group_generation=process.generation if is_worker else 0,
                pid=process.number,
                deadline=None if is_ready else now + START_TIMEOUT_S["worker" if is_worker else "rank"],
                ready_at=now if is_ready else None,
                exit_cause=Cause(Reason.EXITED, "exited", "", name) if process.state == "exited" else None,
                exited_at=now if process.state == "exited" else None,
                exit_unobserved=process.state == "exited",
            )
        )

    def stop_daemon(self) -> None:
        self.daemon_up, self.daemon_number = False, self.daemon_number + 1

    def stop_host(self) -> None:
        self.stop_daemon()
        self.host_up = False
        for name in list(self.processes):
            self.cluster.end_process(self, name)
        self.processes.clear()

    # Connection to etcd

    def can_reach_etcd(self) -> bool:
        return self.cluster.etcd.available and self.cluster.now >= self.disconnected_until

    def _connect(self, daemon_number: int) -> None:
        """Renew the lease and read the cluster state, again and again."""
        if daemon_number != self.daemon_number or not self.daemon_up:
            return
        now, cluster = self.cluster.now, self.cluster
        if self.can_reach_etcd():
            if now >= self.lease_valid_until or self.name not in cluster.etcd.state.nodes:
                daemon_id = f"{self.name}-{self.daemon_number}"
                registration = NodeRegistration(daemon_id, protocol_version=self.protocol_version)
                cluster.etcd.register_node(self.name, registration)
                cluster.notify_watchers()
            self.lease_valid_until = self.lease_expires_at = now + cluster_sync.LEASE_TTL_S
            if self.disconnected:
                self.disconnected, self.connected_since = False, now
            if now >= self.watch_stalled_until:
                self.read_cluster_state()
        else:
            self.disconnected = True
        cluster.schedule(now + WATCH_PERIOD_S, lambda: self._connect(daemon_number))

    def read_cluster_state(self) -> None:
        """The watch has delivered all changes, which a read has confirmed."""
        has_news = not self.cluster.rules.is_synced(self)
        self.synced_at = self.cluster.now
        found = self.cluster.etcd.state
        if found is not self.state.cluster:
            self.state.update_cluster(found, self.cluster.now)
            groups = self.state.groups.values()
            self.known_data = self.known_data.compare_cluster(groups, self.state.cluster, self.cluster.now)
            has_news = True
        # A worker in cleanup may wait for this very read.
        worker = self.state.components.get("worker")
        is_worker_waiting = worker is not None and worker.state is ComponentState.CLEANING
        # Absent nodes are probed about as often as the watch is confirmed.
        has_news |= bool(self.state.absent_nodes) and self.cluster.rules.probes_often
        if has_news or self.cluster.now >= self.reconciled_at + RECONCILE_PERIOD_S or is_worker_waiting:
            self.wake()

    def _update_absent_nodes(self) -> None:
        cluster = self.cluster
        is_known = not self.disconnected and self.state.cluster_synced
        self.state.update_absent_nodes(cluster.now, self.connected_since if is_known else None)
        for name in self.state.absent_nodes:
            node = cluster.nodes[name]
            is_silent = not node.host_up or cluster.now < node.cut_until
            unreachable = frozenset(group for group in cluster.groups if is_silent or not node.has_open_port(group))
            answer = Connection.REFUSED if unreachable else Connection.ACCEPTED
            self.state.record_probe(name, Connection.NO_ANSWER if is_silent else answer, unreachable, cluster.now)

    def _measure_clocks(self) -> None:
        """Each offset is too small by the delay of a key."""
        if not self.state.clock_offsets and self.cluster.now - self.daemon_started_at >= OFFSETS_KNOWN_AFTER_S:
            others = (node for node in self.cluster.nodes.values() if node is not self)
            self.state.clock_offsets = {
                n.name: n.clock_error_s - self.clock_error_s - self.cluster.draw(0.0, 0.05) for n in others
            }

    # Reconcile loop

    def wake(self) -> None:
        if self.daemon_up and self.next_reconcile is None:
            self.next_reconcile = self.cluster.now + self.cluster.draw(0.002, 0.02)
            daemon_number = self.daemon_number
            self.cluster.schedule(self.next_reconcile, lambda: self._reconcile(daemon_number))

    def _reconcile(self, daemon_number: int) -> None:
        self.next_reconcile = None
        self.reconciled_at = self.cluster.now
        if daemon_number != self.daemon_number or not self.daemon_up:
            return
        cluster, state = self.cluster, self.state
        cluster.rules.before_reconcile(self)
        state.cluster_synced = cluster.rules.is_synced(self)
        state.synced_at = self.synced_at
        self.known_data = self.known_data.finish_restore(cluster.now)
        state.records_restored = self.known_data.is_restored(cluster.now)
        state.records_restored_at = self.known_data.restored_at
        if state.etcd_available is not self.can_reach_etcd():
            state.etcd_available, state.etcd_status_since = self.can_reach_etcd(), cluster.now
        self._update_absent_nodes()
        self._measure_clocks()
        snapshot = self._prepare_decision()
        has_acted = False
        actions = decide_actions(snapshot)
        if cluster.rules.compares_decisions:
            invariants.check_decisions(cluster, snapshot, actions)
        for action in actions:
            cluster.log_action(self, action)
            has_acted |= self._perform(action)
        deadline = plan.get_next_deadline(snapshot)
        if has_acted:
            self.wake()
        elif deadline is not None:
            cluster.schedule(deadline + 0.001, self.wake)

    def _prepare_decision(self) -> Snapshot:
        return self.state.create_snapshot(self.cluster.now, self.cluster.draw(0.0, 1.0))

    def _perform(self, action: Action) -> bool:
        """Return whether the action is complete. Transactions take longer."""
        if isinstance(action, Write):
            if isinstance(action, PublishPhase) and action.report.phase is Phase.CLEAN:
                self.state.record_clean_generation(action.name, action.report.generation)
                self.save()
            self._begin_transaction(action)
            return False
        if not isinstance(action, ComponentAction):
            invariants.check_saved_value(self.cluster, self, action)
            record_action(self.state, action, self.cluster.now)
            self.save()
            return True
        component = self.state.components[action.name]
        if action.operation is ComponentOperation.START:
            invariants.check_start(self.cluster, self, component)
        elif action.operation is ComponentOperation.STOP and component.state in RUNNING:
            invariants.check_stop(self.cluster, self, component, action.cause)
        self.state.apply_action(action, self.cluster.now)
        self.save()
        self._change_process(action.operation, component.name)
        return True

    def save(self) -> None:
        self.saved_groups |= self.state.groups
        self.saved_requests = dict(self.state.operator_requests)

    def _change_process(self, operation: ComponentOperation, name: str) -> None:
        cluster, daemon_number = self.cluster, self.daemon_number
        match operation:
            case ComponentOperation.CLEAN:
                finish = cluster.now + cluster.draw(0.01, 0.5)
                cluster.schedule(finish, lambda: self.update_component(daemon_number, name, cleanup_done=True))
            case ComponentOperation.START:
                cluster.start_process(self, name)
            case ComponentOperation.STOP if self.state.components[name].state is ComponentState.STOPPING:
                finish = cluster.now + cluster.draw(0.05, 6.0)
                cluster.schedule(finish, lambda: self._finish_stop(daemon_number, name))

    def _finish_stop(self, daemon_number: int, name: str) -> None:
        if daemon_number != self.daemon_number:
            return
        self.cluster.end_process(self, name)
        self.processes.pop(name, None)
        self.update_component(daemon_number, name, fully_stopped=True)

    def update_component(self, daemon_number: int, name: str, **fields: Any) -> None:
        if daemon_number == self.daemon_number and self.daemon_up and name in self.state.components:
            self.state.adopt_component(replace(self.state.components[name], **fields))
            self.wake()

    def record_result(self, name: str, process: Process, check: str, *, passed: bool) -> None:
        """Record the result of a check. It is dropped if the process has been replaced."""
        if self.daemon_up and name in self.state.components:
            result = ok("fine") if passed else fail("no progress")
            self.state.record_result(name, f"p{process.number}", check, result, self.cluster.now)
            self.wake()

    # Transactions

    def _begin_transaction(self, action: Write) -> None:
        cluster, daemon_number, known = self.cluster, self.daemon_number, self.state.cluster
        self.state.set_write_pending(action, True)
        arrival = cluster.now + cluster.draw(0.001, 0.05)
        cluster.schedule(arrival, lambda: self._commit(daemon_number, action, known))

    def _commit(self, daemon_number: int, action: Write, known: ClusterState) -> None:
        """Commit the transaction, even if yrnode has ended since it was sent. Sometimes the answer is lost."""
        cluster = self.cluster
        committed = self.can_reach_etcd() and cluster.commit(self, action, known)
        if not (committed and cluster.draw(0.0, 1.0) > cluster.lost_answer_share):
            cluster.schedule(cluster.now + 0.2, lambda: self._finish_transaction(daemon_number, action))
            return
        answer = cluster.now + cluster.draw(0.001, 0.02)
        cluster.schedule(answer, lambda: self._finish_transaction(daemon_number, action, cluster.etcd.state))

    def _finish_transaction(self, daemon_number: int, action: Write, written: ClusterState | None = None) -> None:
        if daemon_number != self.daemon_number:
            return
        if written is not None:
            self._apply_answer(action, written)
        self.state.set_write_pending(action, False)
        self.wake()

    def _apply_answer(self, action: Write, written: ClusterState) -> None:
        """The answer has only the written keys, but arrives before the watch."""
        known, target = self.state.cluster, action.name
        if isinstance(action, PublishPhase):
            self.state.cluster = known.with_phase_report(target, self.name, action.report)
        elif isinstance(action, WriteRecords):
            for group in action.records:
                new, old = written.records.get(group), known.records.get(group)
                if new is not None and (old is None or old.mod_revision < new.mod_revision):
                    known = known.with_record(group, new.record, new.mod_revision)
            self.state.cluster = known

    # Operators

    def request(self, target: str, **request: bool) -> None:
        cause = Cause(Reason.OPERATOR, f"{request} {target}")
        operator_requests.record_request(self.state, target, cause, **request)
        self.save()
        self.wake()

    def restart_group(self, group: str = GROUP) -> None:
        self.state.restore_group(
            replace(self.state.groups[group], restart_request=Cause(Reason.OPERATOR, f"restart {group}"))
        )
        self.wake()

    # Ranks

    def is_serving(self, group: str) -> bool:
        process = self.processes.get(self.get_rank(group))
        return process is not None and process.state == "serving"

    def has_open_port(self, group: str) -> bool:
        process = self.processes.get(self.get_rank(group))
        return self.host_up and process is not None and process.state in ("serving", "hung")

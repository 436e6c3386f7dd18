"""What this node knows: the state of its components and groups, and of the cluster. No decisions, no I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace

from yrnode.explain.incidents import fault_reports
from yrnode.explain.incidents.failing_features import qualify_result
from yrnode.model.action import Catch, ComponentAction, PublishPhase, Write, WriteRecords
from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.cache_keys import CacheKeys
from yrnode.model.cause import MAX_DETAIL_LENGTH, Cause, Reason
from yrnode.model.check_result import CheckResult
from yrnode.model.cluster import ClusterState, OperatorRequest
from yrnode.model.facts import ComponentView, Connection, GroupView, MountOutage, NodeAbsence
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.group import GroupKind, GroupRecord, GroupState
from yrnode.model.incident import FaultReport, LateFault
from yrnode.model.lifecycle import RUNNING, ComponentOperation, ComponentState
from yrnode.model.memory import MemoryStatus
from yrnode.model.message import Message
from yrnode.model.named_key import NamedKeys
from yrnode.model.protection import MissingProtections
from yrnode.model.redaction import Redactor, shorten_text
from yrnode.model.revision import RolloutState
from yrnode.model.snapshot import NodeView
from yrnode.model.succession import Succession
from yrnode.node import transitions
from yrnode.node.rejected_writes import RejectedWrites
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import health, phase, start_limit


@dataclass
class NodeState(NodeView):
    """The only mutable state that decisions are based on. The fields that are added here are not in a snapshot."""

    redact: Callable[[str], str] = field(default_factory=Redactor)
    """Hides secrets in text that comes from outside. Applied before the text is stored."""
    explain_failure: Callable[[Cause], Cause] = lambda cause: cause
    """Adds what the system shows about a failure, such as a lack of memory. Only applied to reports."""
    catch: Catch = nullcontext
    """Around work whose error must not prevent the rest, such as the report of a fault."""
    rejected_writes: RejectedWrites = field(default_factory=RejectedWrites)
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    """Set to request a reconcile, after a change that a decision may depend on."""
    relay_wake: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the relay should get a new state before the next turn of its check."""
    delivered_backends: frozenset[str] | None = None
    """The URLs of the `relay_backends` that the relay has last received from this daemon."""
    recorded_groups: tuple[str, ...] = ()
    """See `NodeTraffic`."""
    clock_changes: int = 0
    """How often the wall clock was set."""
    named_keys: NamedKeys | None = None
    """None until they are read from `state_dir` or etcd. Meanwhile, the relay keeps the ones that it has."""
    relay_keys: str = ""
    """The digest of the named keys that all processes of the relay report, if they agree."""
    prepared_relays: frozenset[str] = frozenset()
    """The instances of the relay beside the active one that have all they need to serve."""
    cache_keys: CacheKeys | None = None
    """This node's copy of the access keys that the cluster has generated."""

    def find_relay(self) -> ComponentView | None:
        return next((view for view in self.components.values() if view.spec.is_relay), None)

    # redaction

    def redact_cause(self, cause: Cause) -> Cause:
        """Return the same object if it has no secret."""
        message = self.redact(cause.message)
        detail = self.redact(cause.detail)
        unchanged = (message, detail) == (cause.message, cause.detail)
        return cause if unchanged else replace(cause, message=message, detail=detail)

    def redact_result(self, result: CheckResult, previous: CheckResult) -> CheckResult:
        """Redact the detail of a result, unless it equals that of `previous`, which is redacted already."""
        return result if result.detail == previous.detail else replace(result, detail=self.redact(result.detail))

    # components: the instance, reported by ComponentRunner

    def adopt_component(self, view: ComponentView) -> None:
        """Replace the view of a component that an earlier daemon has left running."""
        self._set(view)

    def record_launch(self, name: str, instance: str, pid: int | None, started_ticks: int) -> None:
        """Record a new instance, or the new PID after a launcher has started the main process."""
        self._set(replace(self.components[name], instance=instance, pid=pid, started_ticks=started_ticks))

    def record_exit(self, name: str, cause: Cause, at: float) -> None:
        """Record that the instance has exited, or could not be launched. `at`: monotonic seconds."""
        self._set(replace(self.components[name], exit_cause=self.prepare_exit_cause(cause), exited_at=at))

    def prepare_exit_cause(self, cause: Cause) -> Cause:
        """Return the cause without secrets, and with a detail of limited length."""
        if len(cause.detail) > MAX_DETAIL_LENGTH:
            cause = replace(cause, detail=shorten_text(self.redact(cause.detail), MAX_DETAIL_LENGTH))
        return self.redact_cause(cause)

    def correct_exit(self, stopped: ComponentView, cause: Cause) -> None:
        """Replace the provisional cause of an exit where it is still kept. `stopped`: the view during its stop."""
        view = self.components[stopped.name]
        if view.exited_at == stopped.exited_at:
            stop_cause = cause if view.stop_cause == stopped.exit_cause else view.stop_cause
            view = replace(view, exit_cause=cause, stop_cause=stop_cause)
        if (failure := view.last_failure) and failure == stopped.last_failure and failure.cause == stopped.exit_cause:
            view = replace(view, last_failure=replace(failure, cause=cause))
        self._set(view)

    def record_fault(self, name: str, fault: FaultReport | None, replaced: FaultReport | None = None) -> None:
        """Report the fault of a component that is being stopped."""
        view = self._set(replace(self.components[name], last_fault=fault))
        if fault is not None and view.spec.group is not None:
            self._set_group(fault_reports.replace_report(self.groups[view.spec.group], replaced, fault))

    def correct_fault(self, stopped: ComponentView, fault: FaultReport | None) -> None:
        """Replace the report of an instance, which may have ended long ago. `stopped`: its view during its stop."""
        if fault is None or fault == stopped.last_fault:
            return
        view = self.components[stopped.name]
        group = self.groups.get(view.spec.group or "")
        is_stopping = view.state is ComponentState.STOPPING and view.instance == stopped.instance
        has_started = group and group.record.state is GroupState.RUNNING and group.must_stop(stopped)
        if view.generation == stopped.generation and not has_started:
            self.record_fault(view.name, fault, stopped.last_fault)
        elif view.last_fault == stopped.last_fault:
            self._set(replace(view, last_fault=fault))
        if group is None or not is_stopping:
            incident = f"{group.name}/{stopped.generation + 1}" if group else ""
            self.late_faults = {**self.late_faults, view.name: LateFault(fault, incident)}
        self.wake.set()

    def record_cleanup(self, name: str, blocker: Cause | None) -> None:
        """Record the end of the clean-up before a start. `blocker`: why the component cannot start."""
        blocker = blocker and self.redact_cause(blocker)
        self._set(replace(self.components[name], cleanup_done=blocker is None, cleanup_blocker=blocker))

    def record_memory(self, name: str, memory: MemoryStatus) -> ComponentView:
        return self._set(replace(self.components[name], memory=memory))

    def record_full_stop(self, name: str) -> None:
        """Record that no process of the instance is left."""
        self._set(replace(self.components[name], fully_stopped=True))

    def record_lent_port(self, name: str, instance: str, lends_port: bool | None) -> None:
        view = self.components.get(name)
        if view is not None and view.instance == instance and view.state in RUNNING:
            self._set(replace(view, lends_port=lends_port))

    def record_takeover(self, name: str, succession: Succession, cause: Cause, now: float) -> None:
        """Record that the successor serves. The results of the checks stay, so that it never looks down."""
        view = self.components[name]
        is_installed = succession.revision == self.revisions.installed.get(view.spec.rollout_target)
        view = replace(view, early_revision="" if is_installed else succession.revision)
        view = replace(view, generation=view.generation + 1, restart_count=view.restart_count + 1)
        self._set(
            replace(view, succession=replace(succession, is_pending=False), since=now, ready_at=now, cause=cause)
        )

    def record_failed_succession(self, name: str, succession: Succession, failure: Cause) -> None:
        ended = replace(succession, is_pending=False, failure=self.redact_cause(failure))
        self._set(replace(self.components[name], succession=ended))

    def set_cause(self, name: str, cause: Cause | None) -> None:
        """Explain why the component is in its present state, for example what its start is waiting for."""
        self._set(replace(self.components[name], cause=cause and self.redact_cause(cause)))

    # components: checks, reported by ComponentRunner, and ClockMonitor

    def record_result(self, name: str, instance: str, check: str, result: CheckResult, now: float) -> bool:
        """Add a check result, unless it is of an earlier instance. Return whether a decision may depend on it."""
        view = self.components[name]
        if view.instance != instance or check not in view.checks:
            return False
        spec = next(c for c in view.spec.checks if c.name == check)
        previous = view.checks[check]
        with self.catch("results of features"):
            result = qualify_result(view, check, result)
        history = health.add_result(previous, self.redact_result(result, previous.last_result), now, spec)
        waiting = view.state is ComponentState.STARTING and result.measurements.get("waits")
        if waiting:
            # An earlier pass does not count: while etcd replays its log, it may list a single member.
            history = replace(history, passed=False)
        deadline = view.deadline
        if waiting and deadline is not None:
            deadline = now + start_limit.get_limit(view, self.groups)
        if view.state is ComponentState.STARTING and "has_progressed" in result.measurements:
            view = replace(view, last_progress=start_limit.add_progress(view, now))
        self._set(replace(view, checks={**view.checks, check: history}, deadline=deadline))
        return transitions.get_decision_inputs(history) != transitions.get_decision_inputs(previous)

    def record_features(self, name: str, instance: str, features: Mapping[Feature, FeatureEvidence]) -> None:
        view = self.components.get(name)
        if view is not None and view.instance == instance and not features.items() <= view.features.items():
            self._set(replace(view, features={**view.features, **features}))

    def record_plugins(
        self, name: str, instance: str, breaker: BreakerReport | None, missing: MissingProtections | None
    ) -> None:
        view = self.components.get(name)
        if view is None or view.instance != instance:
            return
        if (view.breaker, view.missing_protections) != (breaker, missing):
            self._set(replace(view, breaker=breaker, missing_protections=missing))

    def record_key_caches(self, name: str, instance: str, *, is_lacking: bool) -> None:
        view = self.components.get(name)
        if view is not None and view.instance == instance and view.lacks_key_caches != is_lacking:
            self._set(replace(view, lacks_key_caches=is_lacking))

    def reset_checks(self, name: str) -> None:
        """Reset the checks' histories, so that failures during the start do not count afterwards."""
        view = self.components[name]
        checks = {name: transitions.reset_history(history) for name, history in view.checks.items()}
        self._set(replace(view, checks=checks))

    def discard_check_results(self, result: CheckResult, stalled_s: float) -> None:
        """Replace all results by `result`, and take the time in which nothing was observed out of all waits."""
        self.absent_nodes = {
            node: transitions.postpone_absence(absence, stalled_s) for node, absence in self.absent_nodes.items()
        }
        for group in self.groups.values():
            self._set_group(transitions.postpone_group(group, stalled_s))
        for view in self.components.values():
            checks = {
                name: replace(transitions.reset_history(h), last_result=result) for name, h in view.checks.items()
            }
            self._set(transitions.postpone_start(replace(view, checks=checks), stalled_s))

    def record_mount_outage(self, outage: MountOutage) -> None:
        """Record the outage of a mount. When it has ended, start deadlines are extended by its duration."""
        self.mount_outages = {**self.mount_outages, outage.key: outage}
        for view in (self.components[name] for name in outage.components if name in self.components):
            if outage.ended_at is not None:
                self._set(transitions.postpone_start(view, outage.ended_at - outage.since))

    # components and groups: operators' requests, and drills

    def request_stop(self, name: str, cause: Cause) -> None:
        """Stop a component that belongs to no serving group."""
        cause = self.redact_cause(cause)
        self._set(replace(self.components[name], should_run=False, stop_request=cause, restart_request=None))

    def request_restart(self, name: str, cause: Cause, drain_s: float = 0.0) -> None:
        """Restart a component, or start one that is stopped or has failed. Earlier failures no longer count."""
        view = replace(self.components[name], restart_drain_s=drain_s)
        cause = self.redact_cause(cause)
        self._set(replace(view, should_run=True, stop_request=None, restart_request=cause, failure_count=0))

    def request_group_restart(self, name: str, cause: Cause) -> None:
        self._set_group(replace(self.groups[name], restart_request=cause))

    def mark_fault_injected(self, name: str) -> None:
        """Record that the component's next failure comes from a drill and is not counted."""
        self._set(replace(self.components[name], fault_injected=True))

    def accept_request(self, target: str, request: OperatorRequest) -> None:
        """Keep an operator's request, and update which groups should run."""
        previous = self.operator_requests.get(target)
        self.operator_requests = {**self.operator_requests, target: request}
        restart = request.restart
        group = self.groups.get(target)
        if group and request.rollout and request.rollout.withdrawn and previous and previous.restart:
            self._set_group(replace(group, restart_request=None))
        is_immediate = restart and not restart.drain_s and not request.rollout
        if restart and group and is_immediate and restart.generation == group.record.generation:
            self.request_group_restart(target, Cause(Reason.OPERATOR, restart.reason))
        self.update_desired_groups()

    def begin_shutdown(self, stop_requests: Mapping[str, Cause]) -> None:
        """Stop everything. `stop_requests`: operators' requests for single components, which are kept for saving."""
        self.shutting_down = True
        self.update_desired_groups()
        for name in self.components:
            self.request_stop(name, stop_requests.get(name, SHUTDOWN_CAUSE))

    def update_desired_groups(self) -> None:
        for group in self.groups.values():
            if group.kind is GroupKind.CACHE:
                continue
            requests = self.operator_requests
            cause = operator_requests.find_stop_cause(group.name, self.node_name, requests)
            cause = SHUTDOWN_CAUSE if self.shutting_down else cause
            # a requested restart ends with the request to run
            restart = group.restart_request if cause is None else None
            self._set_group(replace(group, should_run=cause is None, stop_cause=cause, restart_request=restart))

    # groups and other nodes: GroupCoordinator, ClusterSync and NodeProber

    def restore_group(self, view: GroupView) -> None:
        """Set what an earlier daemon has saved of a group."""
        self._set_group(view)

    def record_clean_generation(self, name: str, generation: int) -> None:
        """Record that this node is clean for a generation."""
        self._set_group(replace(self.groups[name], clean_generation=generation))

    def set_write_pending(self, action: Write, pending: bool) -> None:
        """Record whether a write to etcd is pending. Meanwhile no other one is decided for the same name."""
        if isinstance(action, WriteRecords | PublishPhase):
            self._set_group(replace(self.groups[action.name], write_pending=pending))
        elif pending:
            self.pending_writes |= {action.name}
        else:
            self.pending_writes -= {action.name}

    def update_cluster(self, cluster: ClusterState, now: float) -> None:
        """Set the cluster state that was read from etcd."""
        previous = self.cluster
        self.cluster = cluster
        if cluster.nodes is not previous.nodes:
            published = {name: n.start_command for name, n in cluster.nodes.items()}
            self.start_commands = {**self.start_commands, **published}
        if names := list(phase.list_groups_with_new_ready_node(previous, cluster)):
            self.last_ready_at = {**self.last_ready_at, **dict.fromkeys(names, now)}
        for group in self.groups.values():
            reports = cluster.phase_reports(group.name)
            if group.ready_since is not None and reports is previous.phase_reports(group.name):
                # No new reports: with hundreds of nodes, evaluating them again would take long.
                continue
            since = phase.get_ready_since(group, cluster, now)
            starting_since = phase.get_starting_since(group, cluster, now)
            layout = self.group_layouts.get(group.name)
            timeout_s = layout.start_timeout_s if layout else 0.0
            until = start_limit.follow_remote_progress(group, cluster, self.node_name, timeout_s, now)
            if (since, starting_since, until) != (group.ready_since, group.starting_since, group.progress_until):
                changed = replace(group, ready_since=since, starting_since=starting_since, progress_until=until)
                self._set_group(changed)

    def update_absent_nodes(self, now: float, unbroken_since: float | None) -> None:
        """Update which nodes are not registered in etcd. `unbroken_since`: since when the watch of etcd has missed
        nothing (None: it may miss something now). A node may have come back before, so earlier absences are void."""
        if unbroken_since is None:
            self.absent_nodes = {}
            return
        missing = [node for node in self.cluster_nodes if node not in self.cluster.nodes and node != self.node_name]
        known = {node: a for node, a in self.absent_nodes.items() if a.since >= unbroken_since}
        self.absent_nodes = {node: known.get(node) or NodeAbsence(now) for node in missing}

    def record_probe(self, node: str, connection: Connection, unreachable_groups: frozenset[str], at: float) -> None:
        """Add a probe of an absent node that began at `at`. It is ignored if the node has come back meanwhile."""
        absence = self.absent_nodes.get(node)
        if absence is None or absence.since > at:
            return
        unchanged_since = absence.unchanged_since if absence.connection is connection else at
        has_answered = absence.has_answered or connection is Connection.ACCEPTED
        absence = NodeAbsence(absence.since, unreachable_groups, connection, unchanged_since, at, has_answered)
        self.absent_nodes = {**self.absent_nodes, node: absence}
        if connection is Connection.NO_ANSWER and absence.silent_s < self.settings.network_timeout_s:
            self.network_failed_at = at
        for group in [group for group in self.groups.values() if group.record.needs_reports]:
            with self.catch(f"fault reports of {group.name}"):
                self._set_group(fault_reports.add_silent_nodes(group, [node], self.create_snapshot(at)))

    # actions

    def accept_record(self, name: str, record: GroupRecord, now: float) -> None:
        """Follow a group's record that was read from etcd."""
        group = self.groups[name]
        changed = transitions.apply_record(group, record, self.cluster, now)
        with self.catch(f"fault reports of {group.name}"):
            changed = replace(changed, ended=()) if fault_reports.are_reports_obsolete(group, record) else changed
            changed = fault_reports.add_silent_nodes(changed, record.nodes, self.create_snapshot(now))
        self._set_group(changed)

    def set_rollout(self, target: str, rollout: RolloutState) -> None:
        self.revisions = replace(self.revisions, rollouts={**self.revisions.rollouts, target: rollout})

    def apply_action(self, action: ComponentAction, now: float) -> None:
        """Record an operation that the component's runner begins."""
        before = self.components[action.name]
        action = replace(action, cause=self.redact_cause(action.cause))
        view = transitions.apply_operation(before, action, now)
        if action.operation is ComponentOperation.START:
            generation = before.generation + 1
            cache_group = before.spec.cache_group
            if before.spec.group is not None:
                group = self.groups[before.spec.group]
                generation = group.record.generation
                self._set_group(replace(group, started_generation=generation, stopped_on_purpose=False))
            group_generation = self.groups[cache_group].record.generation if cache_group else 0
            deadline = now + start_limit.get_limit(view, self.groups)
            view = replace(view, generation=generation, group_generation=group_generation, deadline=deadline)
        self._set(view)
        if action.operation is ComponentOperation.STOP:
            if before.spec.group is not None and not (group := self.groups[before.spec.group]).should_run:
                self._set_group(replace(group, stopped_on_purpose=action.cause.reason is Reason.OPERATOR))
            with self.catch(f"fault report of {before.name}"):
                fault = fault_reports.find_fault(before, action.cause, self.create_snapshot(now))
                self.record_fault(before.name, fault and replace(fault, cause=self.explain_failure(fault.cause)))

    def _set(self, view: ComponentView) -> ComponentView:
        self.components = {**self.components, view.name: view}
        return view

    def _set_group(self, view: GroupView) -> None:
        self.groups = {**self.groups, view.name: view}


SHUTDOWN_CAUSE = Cause(Reason.SHUTDOWN, Message("yrnode is shutting down", "yrnode 正在停止"))

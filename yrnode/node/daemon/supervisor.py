"""The reconcile loop of one node: observe the state, decide what to do, do it, and record the result."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from dataclasses import dataclass, field

from yrnode.explain.incidents.node_health import add_details
from yrnode.explain.incidents.overview import build_overview
from yrnode.model.action import Action, ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import COMPONENT_EVENTS, EventType
from yrnode.model.layout import KEEPALIVED
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import RPC_PORT_PLACEHOLDER
from yrnode.node.clock_monitor import ClockMonitor
from yrnode.node.coordination.engine_recovery import EngineMonitors
from yrnode.node.coordination.group_coordinator import GroupCoordinator
from yrnode.node.daemon.daemon_feature import FeatureSet
from yrnode.node.decisions import decide_actions
from yrnode.node.key_sync import KeySync
from yrnode.node.operator.operator_requests import list_stop_requests
from yrnode.node.reporting.good_starts import GoodStarts
from yrnode.node.reporting.incident_tracker import IncidentTracker
from yrnode.node.reporting.start_tracker import StartTracker
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.node.routing.routing import Routing
from yrnode.node.runner.runner_set import RunnerSet
from yrnode.node.state import NodeState
from yrnode.node.step_errors import StepErrors
from yrnode.policy.plan import get_next_deadline
from yrnode.policy.published_health import build_health
from yrnode.policy.ranks.collapses import update_collapses
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.metrics import Metrics
from yrnode.util.failure_counts import FAILURES
from yrnode.util.scheduling import compute_delay
from yrnode.util.timing import wait_for_event

log = logging.getLogger("yrnode.node")

MIN_PAUSE_S = 0.002
"""Between two reconciles, so that many simultaneous changes need only one."""
MAX_PAUSE_S = 1.0
STALL_TIMEOUT_S = 10.0
"""A daemon without a reconcile for this long is not alive."""
ERROR_PAUSE_S = 1.0


@dataclass
class Supervisor:
    """Runs until all components have stopped after `shut_down`, or until `detach`."""

    node_state: NodeState
    events: EventLog
    metrics: Metrics
    clock_monitor: ClockMonitor
    groups: GroupCoordinator
    revisions: RevisionSync
    runners: RunnerSet
    routing: Routing
    incidents: IncidentTracker
    starts: StartTracker
    good_starts: GoodStarts
    engines: EngineMonitors
    named_keys: KeySync
    features: FeatureSet
    errors: StepErrors

    detached: bool = field(default=False, init=False)
    reconcile_count: int = field(default=0, init=False)
    _reconciled_at: float = field(default_factory=time.monotonic, init=False)

    def create_snapshot(self) -> Snapshot:
        return self.node_state.create_snapshot(time.monotonic())

    def is_alive(self) -> bool:
        return time.monotonic() - self._reconciled_at < STALL_TIMEOUT_S

    def shut_down(self) -> None:
        """Stop all components in order."""
        if not self.node_state.shutting_down:
            cause = Cause(Reason.SHUTDOWN, Message("stopping all components", "正在停止所有组件"))
            self.events.emit("yrnode", EventType.SHUTTING_DOWN, cause)
            self.node_state.begin_shutdown(list_stop_requests(self.node_state))
            self.node_state.wake.set()

    def detach(self) -> None:
        """End the loop, but leave all components running. The next daemon adopts them."""
        self.events.emit(
            "yrnode", EventType.DETACHED, Cause(Reason.SHUTDOWN, Message("components keep running", "组件继续运行"))
        )
        self.detached = True
        self.node_state.wake.set()

    async def run(self) -> None:
        while not self.detached and not self._is_shut_down():
            # What follows an exit depends on its cause.
            while explaining := [r.explaining_exit for r in self.runners.values() if r.explaining_exit is not None]:
                await asyncio.wait(explaining)
            started_at = time.monotonic()
            try:
                has_acted = self._reconcile(started_at)
            except Exception as e:
                log.exception("reconcile failed")
                cause = Cause(
                    Reason.INTERNAL_ERROR, Message("reconcile failed: {!r}; retrying", "调谐失败：{!r}；正在重试", e)
                )
                self.events.emit("yrnode", EventType.RECONCILE_FAILED, cause)
                await asyncio.sleep(ERROR_PAUSE_S)
                continue
            self._reconciled_at = time.monotonic()
            self.reconcile_count += 1
            self.metrics.observe_reconcile(self._reconciled_at - started_at)
            await asyncio.sleep(MIN_PAUSE_S)
            if not has_acted:
                await self._wait_for_change()

        if self.node_state.shutting_down:
            self.groups.record_clean_shutdown()

    def _is_shut_down(self) -> bool:
        return self.node_state.shutting_down and self.create_snapshot().is_fully_stopped

    async def _wait_for_change(self) -> None:
        """Wait until a reconcile is requested, or the next deadline of a component or group is reached."""
        snapshot = self.create_snapshot()
        pause_s = compute_delay(snapshot.now, MAX_PAUSE_S)
        with self.errors.catch("next deadline"):
            if (deadline := get_next_deadline(snapshot)) is not None:
                pause_s = min(pause_s, max(0.0, deadline - snapshot.now))
        await wait_for_event(self.node_state.wake, pause_s)
        self.node_state.wake.clear()

    def _reconcile(self, now: float) -> bool:
        """Return whether an action was carried out, so that the next reconcile is due at once."""
        if not self.clock_monitor.check_clocks():
            return False
        self.groups.cluster_sync.update_sync_status(now)
        follow_revisions(self.node_state, now)
        if self.groups.cluster_sync.read_ignored_keys():
            follow_revisions(self.node_state, now)
        self.runners.follow_components()
        snapshot = self.node_state.create_snapshot(now, random.random())  # noqa: S311  spreads restarts, no secret
        catch = self.errors.catch
        completed = [self._perform_action(action, now) for action in decide_actions(snapshot, catch)]
        with catch("collapses"):
            self.node_state.collapses = update_collapses(snapshot)
        with catch("saving of records"):
            self.groups.retry_save(now)
        with catch("synchronization of revisions"):
            self.revisions.follow_cluster(snapshot)
        with catch("named keys"):
            self.named_keys.follow_cluster()
        with catch("warnings"):
            self.groups.warnings.emit_changes(snapshot)
        with catch("routing"):
            self.routing.update_desired_state(snapshot)
        with catch("address of the routers"):
            keepalived = self.runners.get(KEEPALIVED)
            self.routing.address.follow_router(snapshot, keepalived.instance if keepalived else None)
        with catch("remedies"):
            self.routing.escalation.follow_test(snapshot)
        with catch("polls of engines"):
            self.engines.follow_groups(snapshot)
        with catch("start phases"):
            self.starts.observe_ranks(self.node_state.create_snapshot(now))
        with catch("good starts"):
            self.good_starts.observe_starts(snapshot)
        with catch("incidents"):
            self.metrics.observe_restarts(self.incidents.update_incidents(snapshot), snapshot)
        # With one snapshot, both share what is derived from it.
        latest = self.node_state.create_snapshot(now)
        with catch("node health"):
            self._publish_health(latest)
        with catch("headline"):
            self._record_headline(latest)
        self.errors.update_failures(now)
        return any(completed)

    def _publish_health(self, snapshot: Snapshot) -> None:
        health = build_health(snapshot)
        with self.errors.catch("problems of the host"):
            health = add_details(health, snapshot)
        self.groups.registrar.publish_health(health, snapshot.now)

    def _record_headline(self, snapshot: Snapshot) -> None:
        overview = build_overview(snapshot)
        self.groups.warnings.compare_headline(overview.headline)
        self.features.observe(overview, snapshot)

    def _perform_action(self, action: Action, now: float) -> bool:
        """Return whether the action was carried out. An error in one action does not affect the others."""
        try:
            with FAILURES.attempt(f"{action.operation.value} {action.name}", Exception):
                if isinstance(action, ComponentAction):
                    return self._operate_component(action, now)
                return self.groups.perform_action(action, now)
        except Exception as e:
            log.exception("%s of %s failed", action.operation.value, action.name)
            cause = Cause(
                Reason.INTERNAL_ERROR,
                Message("{} failed: {!r}; retrying", "{} 失败：{!r}；正在重试", action.operation.value, e),
            )
            self.groups.warnings.report_problem(action.name, cause)
            return False

    def _operate_component(self, action: ComponentAction, now: float) -> bool:
        operation = action.operation
        before = self.node_state.components[action.name]
        group = before.spec.group or before.spec.cache_group
        if operation is ComponentOperation.START and group is not None and not self.groups.record_start(group):
            return False
        if operation is ComponentOperation.START and not self.revisions.library.is_saved(before.spec.rollout_target):
            return False
        if operation is ComponentOperation.MARK_READY and not self.runners[action.name].save_ready_at(now):
            return False
        self.node_state.apply_action(action, now)
        port = self.node_state.groups[before.spec.group].record.rpc_port if before.spec.group else None
        arguments = {} if port is None else {RPC_PORT_PLACEHOLDER: str(port)}
        self.runners[action.name].start_operation(operation, arguments)
        if operation is ComponentOperation.STOP and group is not None:
            self.groups.record_stop(group)
        after = self.node_state.components[action.name]
        if operation is ComponentOperation.START and before.generation:
            is_own_failure = action.cause.component in ("", after.name)
            reason = action.cause.reason if is_own_failure else Reason.GROUP
            self.metrics.count_restart(after.name, after.tier.value, reason)
        # An operation that ends an instance is reported with that instance.
        instance = after.instance or before.instance
        event = COMPONENT_EVENTS[operation]
        self.events.emit(after.name, event, action.cause, instance=instance, generation=after.generation)
        return True

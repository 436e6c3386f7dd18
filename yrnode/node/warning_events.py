"""Events for conditions that lead to no action by themselves, once when they begin and once when they end.

Examples: the node becomes ready, a check fails that does not restart its component, a start takes unusually long.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.explain.incidents.headline import Headline, ServingState, describe_headline
from yrnode.explain.status import operation_progress, readiness
from yrnode.model.cause import HOST_PROBLEMS, Cause, Reason
from yrnode.model.check_result import CheckStatus
from yrnode.model.event import EventType
from yrnode.model.facts import ComponentView, Connection
from yrnode.model.lifecycle import PAST_STARTUP, ComponentState
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import protocol
from yrnode.policy.components.component import get_loss
from yrnode.policy.ranks.excuses import is_explained_by_recovery
from yrnode.telemetry.events import EventLog


class WarningEvents:
    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._problems: dict[str, str] = {}
        self._reported: set[tuple[str, str, str]] = set()
        """Component, instance, and the check that fails or the type of the event."""
        self._blocked_since: dict[str, float] = {}
        self._protocol_mismatch = ""
        self._is_ready = False
        self._silent_nodes: set[str] = set()
        self._unready_since: float | None = None
        self._headline_outline: object = None

    def report_problem(self, name: str, cause: Cause | None) -> None:
        """Emit an event for an action that fails repeatedly, if its message has changed. None: it works again."""
        if cause is None:
            self._problems.pop(name, None)
        elif self._problems.get(name) != cause.message:
            self._problems[name] = cause.message
            self._events.emit(name, EventType.ACTION_FAILED, cause)

    def emit_changes(self, snapshot: Snapshot) -> None:
        """Compare the snapshot with the previous one. Called on each reconcile."""
        for component in snapshot.components.values():
            for check in component.spec.checks:
                warns = component.state in PAST_STARTUP and (check.needs_corroboration or not check.triggers_restart)
                if warns and not is_explained_by_recovery(check.name, component, snapshot):
                    self._compare_check(component, check.name)
            self._detect_slow_start(component, snapshot)
            self._detect_blocked_cleanup(component)
        self._compare_protocols(snapshot)
        self._compare_silent_nodes(snapshot)
        self._compare_readiness(snapshot)
        instances = {component.instance for component in snapshot.components.values()}
        self._reported = {key for key in self._reported if key[1] in instances}

    def compare_headline(self, headline: Headline) -> None:
        """Emit an event if the headline has another state, or a part has another condition."""
        outline = headline.state, {name: part.condition for name, part in headline.parts.items()}
        # A new daemon has not read etcd yet, which changes nothing for users.
        is_unread = self._headline_outline is None and headline.state is ServingState.UNKNOWN
        if outline != self._headline_outline and not is_unread:
            self._headline_outline = outline
            reason = Reason.READY if headline.state is ServingState.SERVING else Reason.CHECK_WARNING
            self._events.emit("service", EventType.HEADLINE_CHANGED, Cause(reason, describe_headline(headline)))

    def _compare_check(self, component: ComponentView, check: str) -> None:
        history = component.checks[check]
        key = (component.name, component.instance, check)
        detail = history.last_result.detail
        if history.failing and key not in self._reported:
            self._reported.add(key)
            self._emit_event(component, EventType.CHECK_FAILED, Cause(Reason.CHECK_FAILED, check, detail))
        elif key in self._reported and not history.failing and history.last_result.status is CheckStatus.OK:
            self._reported.remove(key)
            self._emit_event(component, EventType.CHECK_PASSED, Cause(Reason.RECOVERED, check, detail))

    def _detect_slow_start(self, component: ComponentView, snapshot: Snapshot) -> None:
        progress = operation_progress.get_component_progress(component, snapshot)
        key = (component.name, component.instance, EventType.STARTING_SLOWLY)
        if progress is None or key in self._reported:
            return
        # A start may have been completed during a pause of this daemon.
        observed_s = min(progress.elapsed_s, snapshot.now - snapshot.resumed_at)
        if replace(progress, elapsed_s=observed_s).is_slow:
            self._reported.add(key)
            message = Message(
                "{:.0f} s so far, typically {:.0f} s; no action taken",
                "已耗时 {:.0f} 秒，通常为 {:.0f} 秒；未采取措施",
                progress.elapsed_s,
                progress.typical_s,
            )
            cause = Cause(Reason.CHECK_FAILED, message, progress.activity)
            self._emit_event(component, EventType.STARTING_SLOWLY, cause)

    def _detect_blocked_cleanup(self, component: ComponentView) -> None:
        """Emit one event for each blocked clean-up. The status shows what it is waiting for at present."""
        cause = component.cause
        if component.state is not ComponentState.CLEANING or cause is None or cause.reason not in HOST_PROBLEMS:
            return
        if self._blocked_since.get(component.name) != component.since:
            self._blocked_since[component.name] = component.since
            self._emit_event(component, EventType.ACTION_FAILED, cause)

    def _compare_protocols(self, snapshot: Snapshot) -> None:
        previous = self._protocol_mismatch
        self._protocol_mismatch = protocol.describe_mismatch(snapshot)
        if self._protocol_mismatch != previous:
            mismatch = EventType.PROTOCOL_MISMATCH, Cause(Reason.CHECK_FAILED, self._protocol_mismatch)
            resolved = EventType.PROTOCOL_MISMATCH_RESOLVED, Cause(Reason.RECOVERED, "")
            self._events.emit("yrnode", *(mismatch if self._protocol_mismatch else resolved))

    def _compare_silent_nodes(self, snapshot: Snapshot) -> None:
        for node, absence in snapshot.absent_nodes.items():
            if absence.connection is Connection.NO_ANSWER and node not in self._silent_nodes:
                self._silent_nodes.add(node)
                message = Message(
                    "no response; its groups stop if that lasts {:g} s",
                    "无响应；若持续 {:g} 秒，其所在的组将停止",
                    snapshot.settings.network_timeout_s,
                )
                self._events.emit(node, EventType.NODE_UNREACHABLE, Cause(Reason.NODE_LOST, message))
        for node in [node for node in self._silent_nodes if node in snapshot.cluster.nodes]:
            self._silent_nodes.remove(node)
            self._events.emit(node, EventType.NODE_REACHABLE, Cause(Reason.RECOVERED, ""))

    def _compare_readiness(self, snapshot: Snapshot) -> None:
        was_ready = self._is_ready
        self._is_ready = readiness.is_node_ready(snapshot)
        if self._unready_since is None:
            self._unready_since = snapshot.now
        if self._is_ready and not was_ready:
            lost = ", ".join(c.name for c in snapshot.components.values() if get_loss(c, snapshot))
            message = Message("after {:.1f} s", "历时 {:.1f} 秒", snapshot.now - self._unready_since) + (
                lost and Message(", but without {}", "，但缺少 {}", lost)
            )
            cause = Cause(Reason.READY, message)
            self._events.emit("yrnode", EventType.NODE_READY, cause)
        elif was_ready and not self._is_ready and not snapshot.shutting_down:
            self._unready_since = snapshot.now
            cause = readiness.explain_unready_node(snapshot)
            self._events.emit("yrnode", EventType.NODE_NOT_READY, cause)

    def _emit_event(self, component: ComponentView, event: EventType, cause: Cause) -> None:
        self._events.emit(component.name, event, cause, instance=component.instance, generation=component.generation)

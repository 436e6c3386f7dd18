"""Measure how long each phase of a recovery takes, for the metrics.

A group recovers in the phases `detected` (the decision), `stopped`, `cleaned-up`, `started` (the group starts),
`ready` (this node's members) and `routed` (all nodes are ready, and a router here lists the backends). Another
component has no `started` and no `routed`. All times begin with the first sign of the failure. For a failure on
another node this is its group record, so there is no `detected`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile

from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import RUNNING, WITH_PROCESS, ComponentState
from yrnode.model.snapshot import ComponentView, GroupView, Snapshot
from yrnode.policy.components import component as component_policy

COMPONENT_PHASES = ("stopped", "cleaned-up", "ready")
GROUP_PHASES = ("stopped", "cleaned-up", "started", "ready", "routed")


@dataclass(frozen=True)
class RecoveryStep:
    """A phase that was reached `seconds` after the first sign of the failure, by a group or a single component."""

    phase: str
    seconds: float
    group: str = ""
    component: str = ""


@dataclass(frozen=True)
class Recovery:
    """The recovery from one failure. Times are monotonic seconds.

    `subject`: the instance that failed, or the group's generation that follows. `reached`: the phases that were
    reached in this reconcile, with their times.
    """

    subject: str
    detected_at: float = 0.0
    decided_at: float = 0.0
    pending_phases: tuple[str, ...] = ()
    reached: Mapping[str, float] = field(default_factory=dict)

    def list_steps(self, *, group: str = "", component: str = "") -> list[RecoveryStep]:
        return [RecoveryStep(p, max(0.0, at - self.detected_at), group, component) for p, at in self.reached.items()]


@dataclass(frozen=True)
class RecoveryState:
    components: Mapping[str, Recovery] = field(default_factory=dict)
    groups: Mapping[str, Recovery] = field(default_factory=dict)


def track_recoveries(known: RecoveryState, snapshot: Snapshot) -> tuple[RecoveryState, list[RecoveryStep]]:
    """Return the recoveries in progress and the phases that were reached since the previous reconcile."""
    components: dict[str, Recovery] = {}
    steps: list[RecoveryStep] = []
    for name, component in snapshot.components.items():
        recovery = _update_component(known.components.get(name), component, snapshot)
        if recovery is not None:
            components[name] = recovery
            steps += recovery.list_steps(component=name) if component.spec.group is None else []
    groups = {
        name: _update_group(known.groups.get(name), group, components, snapshot)
        for name, group in snapshot.groups.items()
    }
    steps += [step for name, recovery in groups.items() for step in recovery.list_steps(group=name)]
    return RecoveryState(components, groups), steps


def _begin_recovery(subject: str, detected_at: float, decided_at: float, phases: tuple[str, ...]) -> Recovery:
    """`decided_at` is 0 if another node decided."""
    reached = {"detected": decided_at} if decided_at else {}
    return Recovery(subject, detected_at, decided_at, phases, reached)


def _update_component(recovery: Recovery | None, component: ComponentView, snapshot: Snapshot) -> Recovery | None:
    state = component.state
    instance = component.instance
    if state is ComponentState.STOPPING and component.stop_cause is not None and component.stop_cause.is_failure:
        if recovery is not None and recovery.subject == instance:
            return replace(recovery, reached={})
        detected_at = _find_first_sign(component, component.stop_cause, component.since)
        return _begin_recovery(instance, detected_at, component.since, COMPONENT_PHASES)
    if recovery is None or not recovery.pending_phases or state is ComponentState.FAILED:
        return None
    if not component_policy.should_run(component, snapshot):
        return None
    is_new_instance = instance != recovery.subject
    reached = {
        "stopped": state not in WITH_PROCESS or is_new_instance,
        "cleaned-up": component.is_clean or (is_new_instance and bool(instance)),
        "ready": state is ComponentState.READY and is_new_instance,
    }
    return _advance(recovery, reached, snapshot.now)


def _update_group(
    recovery: Recovery | None, group: GroupView, components: Mapping[str, Recovery], snapshot: Snapshot
) -> Recovery:
    record = group.record
    subject = str(record.generation)
    should_recover = group.should_run and record.state is not GroupState.FAILED
    if recovery is None:
        # The present generation began before this yrnode.
        return Recovery(subject)
    if recovery.subject != subject:
        if not should_recover or not record.cause.is_failure:
            return Recovery(subject)
        return _begin_recovery(subject, *_get_start_of_recovery(group, components, snapshot), GROUP_PHASES)
    if not should_recover:
        return replace(recovery, pending_phases=(), reached={})
    members = snapshot.list_members(group)
    others = [m for m in members if m.state not in RUNNING or group.get_started_generation(m) != record.generation]
    is_ready = not others and all(member.state is ComponentState.READY for member in members)
    reached = {
        "stopped": all(member.state not in WITH_PROCESS for member in others),
        "cleaned-up": all(member.is_clean for member in others),
        "started": record.state is GroupState.RUNNING,
        "ready": is_ready,
        "routed": is_ready and group.ready_since is not None and _has_all_backends(group, snapshot),
    }
    return _advance(recovery, reached, snapshot.now)


def _get_start_of_recovery(
    group: GroupView, components: Mapping[str, Recovery], snapshot: Snapshot
) -> tuple[float, float]:
    """Return when the failure was first seen, and when this node decided to restart the group (0: another node
    did)."""
    cause = group.record.cause
    read_at = group.record_read_at
    if cause.component in group.members and cause.node in ("", snapshot.node_name):
        culprit = snapshot.components[cause.component]
        recovery = components.get(cause.component)
        if recovery is not None and culprit.instance in ("", recovery.subject):
            # It was stopped at once, while the group record may have waited for etcd.
            return recovery.detected_at, recovery.decided_at
        return _find_first_sign(culprit, cause, read_at), read_at
    if group.record.written_by not in ("", snapshot.node_name):
        return read_at, 0.0
    absence = snapshot.absent_nodes.get(cause.node)
    return read_at if absence is None else absence.since, read_at


def _find_first_sign(component: ComponentView, cause: Cause, decided_at: float) -> float:
    """Return when the process exited or the first check failed, if that explains the cause."""
    times = [decided_at]
    if component.exited_at is not None:
        times.append(component.exited_at)
    elif cause.reason in (Reason.CHECK_FAILED, Reason.HUNG, Reason.EXITED):
        for check in component.spec.checks:
            history = component.checks.get(check.name)
            if history is None or not history.consecutive_failures or not check.triggers_restart:
                continue
            if cause.reason is Reason.HUNG or (history.failing and not check.needs_corroboration):
                times.append(history.failing_since)
    return min(times)


def _advance(recovery: Recovery, reached: Mapping[str, bool], now: float) -> Recovery:
    """Complete the phases in their order."""
    new = tuple(takewhile(lambda phase: reached[phase], recovery.pending_phases))
    return replace(recovery, pending_phases=recovery.pending_phases[len(new) :], reached=dict.fromkeys(new, now))


def _has_all_backends(group: GroupView, snapshot: Snapshot) -> bool:
    backends = snapshot.router.backends.values() if snapshot.router is not None else ()
    return all(status.serving for status in backends if status.backend.group == group.name)

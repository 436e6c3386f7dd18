"""Keep one timeline for each restart after a failure. The metrics and the incidents get their phases from it.

A group restarts in the phases `detected` (the decision), `stopped`, `cleaned-up`, `started` (the group starts),
`ready` (this node's members) and `routed` (all nodes are ready, and a router here lists the backends). Another
component has no `started` and no `routed`. All times begin with the first sign of the failure. For a failure on
another node this is its group record, so there is no `detected`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import RUNNING, WITH_PROCESS, ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components import component as component_policy
from yrnode.policy.ranks.wrong_answers import ANSWERS_CHECK

COMPONENT_PHASES = ("stopped", "cleaned-up", "ready")
GROUP_PHASES = ("stopped", "cleaned-up", "started", "ready", "routed")


@dataclass(frozen=True)
class RestartStep:
    """A phase that was reached `seconds` after the first sign of the failure, by a group or a single component."""

    phase: str
    seconds: float
    group: str = ""
    component: str = ""


@dataclass(frozen=True)
class Timeline:
    """The last restart of a group or a component. Times are monotonic seconds."""

    subject: str = ""
    """The instance that failed, or the group's generation that follows."""
    first_sign_at: float = 0.0
    pending_phases: tuple[str, ...] = ()
    reached: Mapping[str, float] = field(default_factory=dict)
    """When each phase was reached. Until this restart reaches a phase, it has the time of an earlier one."""

    def begin(
        self, subject: str, first_sign_at: float, decided_at: float | None, phases: tuple[str, ...]
    ) -> Timeline:
        """Return the timeline of a restart that has been decided. `decided_at` is None if another node decided."""
        reached = self.reached if decided_at is None else {**self.reached, "detected": decided_at}
        return Timeline(subject, first_sign_at, phases, reached)

    def advance(self, is_reached: Mapping[str, bool], now: float) -> Timeline:
        """Complete the phases in their order."""
        new = tuple(takewhile(lambda phase: is_reached[phase], self.pending_phases))
        reached = {**self.reached, **dict.fromkeys(new, now)}
        return replace(self, pending_phases=self.pending_phases[len(new) :], reached=reached)

    def list_new_phases(self, before: Timeline) -> Iterator[tuple[str, float]]:
        """Yield the phases that were reached since `before`, each with its seconds since the first sign."""
        for phase, at in self.reached.items():
            if before.reached.get(phase) != at:
                yield phase, max(0.0, at - self.first_sign_at)


@dataclass(frozen=True)
class Timelines:
    components: Mapping[str, Timeline] = field(default_factory=dict)
    groups: Mapping[str, Timeline] = field(default_factory=dict)


def track_restarts(known: Timelines, snapshot: Snapshot) -> tuple[Timelines, list[RestartStep]]:
    """Return the timelines, and the phases that were reached since the previous reconcile."""
    components = {}
    groups = {}
    steps: list[RestartStep] = []
    for name, component in snapshot.components.items():
        before = known.components.get(name, Timeline())
        components[name] = _update_component(before, component, snapshot)
        if component.spec.group is None:
            steps += (RestartStep(*new, component=name) for new in components[name].list_new_phases(before))
    for name, group in snapshot.groups.items():
        # The present generation of an unknown group began before this daemon.
        before = known.groups.get(name) or Timeline(str(group.record.generation))
        groups[name] = _update_group(before, group, components, snapshot)
        steps += (RestartStep(*new, group=name) for new in groups[name].list_new_phases(before))
    return Timelines(components, groups), steps


def _update_component(timeline: Timeline, component: ComponentView, snapshot: Snapshot) -> Timeline:
    state = component.state
    instance = component.instance
    if state is ComponentState.STOPPING and component.stop_cause is not None and component.stop_cause.is_failure:
        if timeline.pending_phases and timeline.subject == instance:
            return timeline
        first_sign_at = _find_first_sign(component, component.stop_cause, component.since)
        return timeline.begin(instance, first_sign_at, component.since, COMPONENT_PHASES)
    if not timeline.pending_phases:
        return timeline
    if state is ComponentState.FAILED or not component_policy.should_run(component, snapshot):
        return replace(timeline, pending_phases=())
    is_new_instance = instance != timeline.subject
    reached = {
        "stopped": state not in WITH_PROCESS or is_new_instance,
        "cleaned-up": component.is_clean or (is_new_instance and bool(instance)),
        "ready": state is ComponentState.READY and is_new_instance,
    }
    return timeline.advance(reached, snapshot.now)


def _update_group(
    timeline: Timeline, group: GroupView, components: Mapping[str, Timeline], snapshot: Snapshot
) -> Timeline:
    record = group.record
    subject = str(record.generation)
    is_new = timeline.subject != subject
    if not group.should_run or record.state is GroupState.FAILED or (is_new and not record.cause.is_failure):
        return replace(timeline, subject=subject, pending_phases=())
    if is_new:
        first_sign_at, decided_at = _find_beginning(group, components, snapshot)
        return timeline.begin(subject, first_sign_at, decided_at, GROUP_PHASES)
    if not timeline.pending_phases:
        return timeline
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
    return timeline.advance(reached, snapshot.now)


def _find_beginning(
    group: GroupView, components: Mapping[str, Timeline], snapshot: Snapshot
) -> tuple[float, float | None]:
    """Return when the failure was first seen, and when this node decided to restart the group (None: another node
    did)."""
    cause = group.record.cause
    read_at = group.record_read_at
    if cause.component in group.members and cause.node in ("", snapshot.node_name):
        culprit = snapshot.components[cause.component]
        timeline = components[cause.component]
        if timeline.pending_phases and culprit.instance in ("", timeline.subject):
            # It was stopped at once, while the group record may have waited for etcd.
            return timeline.first_sign_at, timeline.reached["detected"]
        return _find_first_sign(culprit, cause, read_at), read_at
    if group.record.written_by not in ("", snapshot.node_name):
        return read_at, None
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
            is_hang_sign = cause.reason is Reason.HUNG and check.name != ANSWERS_CHECK
            if is_hang_sign or (history.failing and not check.needs_corroboration):
                times.append(history.failing_since)
    return min(times)


def _has_all_backends(group: GroupView, snapshot: Snapshot) -> bool:
    backends = snapshot.router.backends.values() if snapshot.router is not None else ()
    return all(status.serving for status in backends if status.backend.group == group.name)

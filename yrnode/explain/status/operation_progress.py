"""How long a start, a stop or a cleanup has taken, and how long starts usually take. Only shown, nothing depends on
it."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from yrnode.explain.status import readiness
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupKind, GroupState, Phase
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.message import Message
from yrnode.model.rank_start import StartPhase
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.components import phase, start_limit
from yrnode.policy.published_health import REPEATED_FAILURES

SAVED_START_COUNT = 5
"""The typical time is the median of this many starts."""
# A start is slow if it exceeds the typical time by this factor and by this many seconds.
SLOW_START_FACTOR = 2.0
SLOW_START_MARGIN_S = 10.0
ACTIVITIES = {
    StartPhase.IMPORTS: Message("importing and connecting", "正在导入模块并建立连接"),
    StartPhase.WEIGHTS: Message("loading weights", "正在加载权重"),
    StartPhase.COMPILATION: Message("compiling", "正在编译"),
    StartPhase.WARM_UP: Message("warming up", "正在预热"),
    StartPhase.FIRST_ANSWER: Message("waiting for its first response", "正在等待首次响应"),
}


@dataclass(frozen=True)
class OperationProgress:
    """How far a start, a stop or a cleanup has come.

    `operation`: start, stop or clean. `typical_s` is only known for starts. `activity`: what a starting rank does.
    `percent`: how much of that is done. `limit_s`: the elapsed time at which a component's start times out, unless it
    makes further progress. `max_limit_s`: how far progress can extend that, once the start is past its first limit.
    """

    operation: str
    elapsed_s: float
    typical_s: float | None = None
    activity: str = ""
    percent: int | None = None
    limit_s: float | None = None
    max_limit_s: float | None = None

    @property
    def is_slow(self) -> bool:
        if self.typical_s is None:
            return False
        return self.elapsed_s >= max(SLOW_START_FACTOR * self.typical_s, self.typical_s + SLOW_START_MARGIN_S)


def compute_typical_time(seconds: Sequence[float]) -> float | None:
    """Return the median of the last starts, on which a single slow one has little influence."""
    return statistics.median(seconds[-SAVED_START_COUNT:]) if seconds else None


def get_component_progress(component: ComponentView, snapshot: Snapshot) -> OperationProgress | None:
    """Return None if no operation is in progress, for example if the component is clean and waits for its start."""
    elapsed_s = max(0.0, snapshot.now - component.since)
    match component.state:
        case ComponentState.STARTING if not component.exit_unobserved:
            progress = OperationProgress("start", elapsed_s, snapshot.start_times.components.get(component.name))
            starts = snapshot.start_times.ranks.get(component.name)
            if starts and starts[-1].instance == component.instance:
                position = starts[-1].position
                progress = replace(progress, activity=ACTIVITIES[position.phase], percent=position.percent)
            return _add_limits(progress, component, snapshot)
        case ComponentState.STOPPING:
            return OperationProgress("stop", elapsed_s)
        case ComponentState.CLEANING if not component.cleanup_done:
            return OperationProgress("clean", elapsed_s)
    return None


def _add_limits(progress: OperationProgress, component: ComponentView, facts: Facts) -> OperationProgress:
    if component.deadline is None or facts.settings.only_exits:
        return progress
    first_s = component.deadline - component.since
    extension_s = start_limit.get_extension_s(component, facts)
    progress = replace(progress, limit_s=round(first_s + extension_s, 1))
    if not extension_s or facts.now < component.deadline:
        return progress
    return replace(progress, max_limit_s=round(first_s + start_limit.get_max_extension_s(component, facts), 1))


def is_progressing(group: str, facts: Facts) -> bool:
    """Whether a node reports progress in the group's start. A group that keeps failing makes none."""
    record = get_group_record(group, facts)
    if record is None or record.failures >= REPEATED_FAILURES:
        return False
    reports = facts.cluster.phase_reports(group).values()
    return any(report.is_progressing and report.generation == record.generation for report in reports)


def get_group_progress(group: GroupView, snapshot: Snapshot) -> OperationProgress | None:
    """Return the progress of the group's restart, since this yrnode has read its record. If the group should not run
    again, only this node's members count."""
    if not group.should_run or group.record.state is GroupState.FAILED:
        stopping = (member for member in snapshot.list_members(group) if member.state is ComponentState.STOPPING)
        stopping_since = [member.since for member in stopping]
        return OperationProgress("stop", max(0.0, snapshot.now - min(stopping_since))) if stopping_since else None
    elapsed_s = max(0.0, snapshot.now - group.record_read_at)
    if group.record.state is GroupState.STOPPING:
        return OperationProgress("stop", elapsed_s)
    if group.kind is GroupKind.CACHE:
        # Workers also start alone, long after their generation began.
        return None
    # This node's own phase may not be published yet.
    reports = {**snapshot.cluster.phase_reports(group.name), snapshot.node_name: phase.build_report(group, snapshot)}
    starting = (group.record.generation, Phase.STARTING)
    if any((report.generation, report.phase) == starting for report in reports.values()):
        times = snapshot.start_times
        return OperationProgress(
            "start", elapsed_s, None if group.name in times.outdated else times.groups.get(group.name)
        )
    return None


def estimate_start_time(components: Iterable[str], groups: Iterable[str], facts: Facts) -> float | None:
    """Return how long it usually takes until all of these are ready, or None if one has never started.

    Tiers start one after the other, so the slowest member of each tier counts.
    """
    slowest: dict[Tier, float] = {}
    for component in (facts.components[name] for name in components if name in facts.components):
        seconds = facts.start_times.components.get(component.name)
        if seconds is None:
            return None
        slowest[component.tier] = max(slowest.get(component.tier, 0.0), seconds)
    for group in (facts.groups[name] for name in groups if name in facts.groups):
        tiers = [facts.components[name].tier for name in group.members if name in facts.components]
        if tiers and group.name in facts.start_times.groups.keys() - facts.start_times.outdated:
            slowest[tiers[0]] = max(slowest.get(tiers[0], 0.0), facts.start_times.groups[group.name])
    return sum(slowest.values()) if slowest else None


def estimate_remaining_time(snapshot: Snapshot) -> float | None:
    """Return how long it usually takes from now until this node is ready. None if that is not known, or overdue."""
    unready = readiness.list_unready_components(snapshot)
    if any(component.state is ComponentState.UNHEALTHY for component in unready):
        return None
    total_s = estimate_start_time(
        [c.name for c in unready], [c.spec.group for c in unready if c.spec.group], snapshot
    )
    elapsed_s = max((snapshot.now - c.since for c in unready if c.state is ComponentState.STARTING), default=0.0)
    return total_s - elapsed_s if total_s is not None and total_s > elapsed_s else None

"""How long a start may take. Progress extends its limit, and other work doubles the limit of the next attempt.

Examples with a `start_timeout` of 30 min:

- The weights need 70 min. The limit stays at least 15 min ahead of the last progress of any rank, up to 4 h.
- A compilation needs 50 min. The group restarts after 30 min, and its record keeps that time. Now the limit is 60 min
  on all nodes, also for later starts, which may have to compile again.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.cluster import ClusterState
from yrnode.model.derived import derive_once
from yrnode.model.facts import ComponentView, Facts, GroupView, LastProgress
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message

MAX_FACTOR = 8
"""Times `start_timeout`. A start that hangs may use CPU time for ever."""
RECENT_SHARE = 0.1
"""A start that has rested for less than this share of `start_timeout` is still working."""
PATIENCE_SHARE = 0.5
"""The share of `start_timeout` that a start gets after its last progress, as for the compilation after its load."""


def compute_limit(start_timeout_s: float, longest_start_s: float) -> float:
    return min(max(start_timeout_s, 2 * longest_start_s), MAX_FACTOR * start_timeout_s)


def get_limit(component: ComponentView, groups: Mapping[str, GroupView]) -> float:
    group = groups.get(component.spec.group or "")
    longest_start_s = group.record.longest_start_s if group else component.longest_start_s
    return compute_limit(component.spec.start_timeout_s, longest_start_s)


def add_progress(component: ComponentView, now: float) -> LastProgress:
    """Return the progress of a start that has just advanced.

    A bar with few steps has long pauses, so the next pause may be twice as long as any before, up to `start_timeout`.
    """
    timeout_s = component.spec.start_timeout_s
    last = component.last_progress or LastProgress(now, PATIENCE_SHARE * timeout_s)
    return LastProgress(now, min(max(last.patience_s, 2 * (now - last.at)), timeout_s))


def get_local_progress_end(group: GroupView, facts: Facts) -> float:
    """Return until when the group's start counts as progressing on this node."""
    return _find_local_progress_end(facts, group.name)


@derive_once
def _find_local_progress_end(facts: Facts, name: str) -> float:
    group = facts.groups[name]
    members = (member for member in facts.list_members(group) if member.generation == group.record.generation)
    progresses = filter(None, (member.last_progress for member in members))
    return max((last.at + last.patience_s for last in progresses), default=-math.inf)


def get_progress_end(group: GroupView, facts: Facts) -> float:
    """Return until when the group's start counts as progressing on any node."""
    return max(group.progress_until, get_local_progress_end(group, facts))


def follow_remote_progress(group: GroupView, cluster: ClusterState, node: str, timeout_s: float, now: float) -> float:
    """Return the group's `progress_until` after the reports of the other nodes may have changed."""
    reports = cluster.phase_reports(group.name)
    others = (report for name, report in reports.items() if name != node)
    if any(report.is_progressing and report.generation == group.record.generation for report in others):
        return math.inf
    if group.progress_until != math.inf:
        return group.progress_until
    # A rank continues to load while its daemon is paused or restarts.
    is_report_missing = any(name not in reports for name in group.record.nodes)
    return now + (PATIENCE_SHARE * timeout_s if is_report_missing else 0.0)


def get_extension_s(component: ComponentView, facts: Facts) -> float:
    """Return the time that progress has added to the deadline of a start."""
    group = facts.groups.get(component.spec.group or "")
    if group is None or component.deadline is None:
        return 0.0
    extension_s = max(0.0, get_progress_end(group, facts) - component.deadline)
    return min(extension_s, get_max_extension_s(component, facts))


def get_max_extension_s(component: ComponentView, facts: Facts) -> float:
    return MAX_FACTOR * component.spec.start_timeout_s - get_limit(component, facts.groups)


def is_overdue(component: ComponentView, facts: Facts) -> bool:
    return component.deadline is not None and facts.now >= component.deadline + get_extension_s(component, facts)


def is_working(component: ComponentView) -> bool:
    """Whether it starts, and its check has not seen it rest."""
    check: CheckName = "processes" if component.tier is Tier.ENGINE else "process"
    if component.state is not ComponentState.STARTING or check not in component.checks:
        return False
    resting_s = component.get_result(check).measurements.get("resting_s", 0.0)
    return resting_s < RECENT_SHARE * component.spec.start_timeout_s


def explain_timeout(component: ComponentView, facts: Facts) -> Cause:
    spec = component.spec
    limit_s = get_limit(component, facts.groups) + round(get_extension_s(component, facts))
    missing = [
        Message("{}: {}", "{}：{}", name, component.checks[name].last_result.detail)
        for name in component.missing_gates
    ]
    detail = missing[0] if missing else Message("its main process was not found", "未找到其主进程")
    message = Message("did not become ready within {:g} s", "未在 {:g} 秒内就绪", limit_s)
    advice = spec.start_timeout_key and Message(
        "; for more time, raise {}", "；如需更多时间，请调高 {}", spec.start_timeout_key
    )
    cause = Cause(Reason.START_TIMEOUT, message + advice, detail, component.name, is_symptom=bool(spec.group))
    group = facts.groups.get(spec.group or "")
    if group is not None and facts.now < get_progress_end(group, facts):
        # The next start can go on for as long, so it needs no longer limit.
        return replace(
            cause,
            message=Message(
                "{}, the longest time for a start that makes progress{}",
                "{}，这是持续有进展的启动所允许的最长时间{}",
                message,
                advice,
            ),
        )
    if not is_working(component) and not _is_group_working(component, facts):
        return cause
    worked_s = min(limit_s, DAY_S)
    message += Message(", but was still working", "，但仍在工作")
    next_s = compute_limit(spec.start_timeout_s, worked_s)
    if next_s > limit_s and not facts.settings.only_exits:
        message += Message("; the next start gets {:g} s", "；下次启动的时限为 {:g} 秒", next_s)
    return replace(cause, message=message + advice, worked_s=worked_s)


def _is_group_working(member: ComponentView, facts: Facts) -> bool:
    """Whether any member of the group computes.

    A rank rests while it waits for a slower one, which may run on another node.
    """
    group = facts.groups.get(member.spec.group or "")
    if group is None:
        return False
    reports = facts.cluster.phase_reports(group.name).values()
    is_reported = any(report.is_working and report.generation == group.record.generation for report in reports)
    return is_reported or any(map(is_working, facts.list_members(group)))

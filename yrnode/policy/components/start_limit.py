"""How long a start may take. One that was still working at its limit gets twice the time at its next attempt.

Example with a `start_timeout` of 30 min: a compilation needs 50 min. The group restarts after 30 min, and its record
keeps that time. Now the limit is 60 min on all nodes, also for later starts, which may have to compile again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.limits import DAY_S

MAX_FACTOR = 8
"""Times `start_timeout`. A start that hangs may use CPU time for ever."""
RECENT_SHARE = 0.1
"""A start that has rested for less than this share of `start_timeout` is still working."""


def compute_limit(start_timeout_s: float, longest_start_s: float) -> float:
    return min(max(start_timeout_s, 2 * longest_start_s), MAX_FACTOR * start_timeout_s)


def get_limit(component: ComponentView, groups: Mapping[str, GroupView]) -> float:
    group = groups.get(component.spec.group or "")
    longest_start_s = group.record.longest_start_s if group else component.longest_start_s
    return compute_limit(component.spec.start_timeout_s, longest_start_s)


def is_working(component: ComponentView) -> bool:
    """Whether it starts, and its check has not seen it rest."""
    check: CheckName = "processes" if component.tier is Tier.ENGINE else "process"
    if component.state is not ComponentState.STARTING or check not in component.checks:
        return False
    resting_s = component.get_result(check).measurements.get("resting_s", 0.0)
    return resting_s < RECENT_SHARE * component.spec.start_timeout_s


def explain_timeout(component: ComponentView, facts: Facts) -> Cause:
    spec = component.spec
    limit_s = get_limit(component, facts.groups)
    missing = [f"{name}: {component.checks[name].last_result.detail}" for name in component.missing_gates]
    detail = missing[0] if missing else "its main process was not found"
    message = f"did not become ready within {limit_s:g} s"
    advice = spec.start_timeout_key and f"; for more time, raise {spec.start_timeout_key}"
    cause = Cause(Reason.START_TIMEOUT, message + advice, detail, component.name, is_symptom=bool(spec.group))
    if not is_working(component) and not _is_group_working(component, facts):
        return cause
    worked_s = min(limit_s, DAY_S)
    message += ", but was still working"
    next_s = compute_limit(spec.start_timeout_s, worked_s)
    if next_s > limit_s and not facts.settings.only_exits:
        message += f"; the next start gets {next_s:g} s"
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

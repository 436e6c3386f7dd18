"""Decide whether a group whose model has collapsed leaves the router, and whether it restarts.

A collapse of several replicas has a common cause, such as their files or the probes themselves, and no restart fixes
that. Each replica has its own schedule of probes, so one that has not failed may only not have been probed yet.
Therefore every node follows the collapses of all groups, and no clocks are compared:

1. A node that sees the collapse of a replica or of a decode group probes its own ranks at once.
2. If they pass, its phase names the collapsed group in `passed_despite`.
3. When all serving replicas have passed, the collapse is isolated: the group leaves the router, and restarts.
   If one collapses instead, they have failed together, and both stay.

The probes of decode pass through prefill, so decode restarts only if it still fails after prefill has passed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cause import Reason
from yrnode.model.collapse import Collapse
from yrnode.model.derived import derive_once
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.message import Message
from yrnode.model.revision import get_number
from yrnode.model.text import join_names
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.ranks import wrong_answers
from yrnode.policy.ranks.rank_faults import list_rank_faults

LEAVE_AFTER_S = 10.0
"""A group leaves the router after this time, even if its replicas have not completed their probes. It can return."""
RESTART_AFTER_S = 180.0
"""The same for its restart, which cannot be undone. That is several periods of the check."""
FIRST_PROBES_S = 60.0
"""Clients wait this long at most for the first probes of a restarted group."""
_COLLAPSE_REASONS = (Reason.MODEL_COLLAPSED, Reason.WRONG_ANSWERS)
"""As the fault of a rank, the second one is a collapse that the check may only report."""


@derive_once
def update_collapses(facts: Facts) -> dict[str, Collapse]:
    """Return the new value of `facts.collapses`."""
    names = facts.group_layouts.keys() | facts.groups.keys()
    failing = set(list_failing_groups(facts))
    restarting = {name for name in names if _is_restarting_for_collapse(name, facts)}
    collapsed = (failing | restarting) & names
    found = {name: known for name, known in facts.collapses.items() if name in names}
    for name in collapsed:
        if name not in found or found[name].is_over:
            found[name] = Collapse(facts.now)
    for name in found.keys() - collapsed:
        if not found[name].is_over and _has_recovered(name, facts):
            found[name] = Collapse(facts.now, is_over=True)
    for name in restarting:
        found[name] = replace(found[name], is_isolated=True)
    for name in collapsed - restarting:
        if _have_replicas_passed(name, found, facts):
            found[name] = replace(found[name], is_isolated=True)
    return found


def list_failing_groups(facts: Facts) -> Iterator[str]:
    """Yield the group of each running rank that has collapsed, on any node."""
    yield from list_own_failing_groups(facts)
    for name, node in facts.cluster.nodes.items() if facts.cluster_synced else ():
        faults = node.health.faults.ranks if name != facts.node_name else ()
        yield from (fault.group for fault in faults if fault.cause.reason in _COLLAPSE_REASONS)


def list_own_failing_groups(facts: Facts) -> Iterator[str]:
    """Yield the group of each running rank of this node that has collapsed."""
    running = (rank for rank in facts.components.values() if rank.state in PAST_STARTUP)
    return (rank.restart_unit for rank in running if wrong_answers.has_collapsed(rank))


def _is_restarting_for_collapse(group: str, facts: Facts) -> bool:
    """Whether the group has not passed its probes since such a restart. Its fault may never have been published."""
    record = get_group_record(group, facts)
    if record is None or record.cause.reason is not Reason.MODEL_COLLAPSED or not facts.cluster_synced:
        return False
    reports = facts.cluster.phase_reports(group).values()
    current = [report for report in reports if report.generation == record.generation]
    is_starting = len(current) < len(reports) or any(report.phase is not Phase.READY for report in current)
    is_untested = any(report.lacks_first_probes for report in current)
    return record.state is not GroupState.RUNNING or is_starting or is_untested


def _has_recovered(group: str, facts: Facts) -> bool:
    reports = _list_ready_reports(group, facts)
    if not reports or list_rank_faults(group, facts):
        return False
    return not any(report.lacks_first_probes for report in reports)


def _list_ready_reports(group: str, facts: Facts) -> list[PhaseReport]:
    """Return the reports of the group's nodes if all of them are ready, and otherwise none."""
    record = get_group_record(group, facts)
    if record is None or record.state is not GroupState.RUNNING or not facts.cluster_synced:
        return []
    reports = facts.cluster.phase_reports(group)
    nodes = record.recovery.list_remaining_nodes(record.nodes)
    present = [reports[node] for node in nodes if node in reports]
    ready = [report for report in present if (report.generation, report.phase) == (record.generation, Phase.READY)]
    return ready if len(ready) == len(nodes) else []


def _list_replicas(group: str, facts: Facts) -> list[str]:
    return [name for name in facts.router_layout.get_pool(group) if name != group]


def _get_prefill_groups(group: str, facts: Facts) -> tuple[str, ...]:
    layout = facts.group_layouts.get(group)
    return layout.prefill_groups if layout else ()


def _is_collapsed(group: str, collapses: dict[str, Collapse]) -> bool:
    return group in collapses and not collapses[group].is_over


def _list_serving(groups: list[str], collapses: dict[str, Collapse], facts: Facts) -> list[str]:
    """Return the groups that are ready, and have no fault."""
    ready = (name for name in groups if not _is_collapsed(name, collapses) and _list_ready_reports(name, facts))
    return [name for name in ready if not list_rank_faults(name, facts)]


def _has_passed_despite(group: str, collapsed: str, facts: Facts) -> bool:
    return all(collapsed in report.passed_despite for report in _list_ready_reports(group, facts))


def _have_replicas_passed(group: str, collapses: dict[str, Collapse], facts: Facts) -> bool:
    serving = _list_serving(_list_replicas(group, facts), collapses, facts)
    if not serving or _list_partners(group, collapses, facts):
        return False
    return all(_has_passed_despite(name, group, facts) for name in serving)


def _list_partners(group: str, collapses: dict[str, Collapse], facts: Facts) -> list[str]:
    pool = facts.router_layout.get_pool(group)
    together = [name for name in pool if _is_collapsed(name, collapses) and not collapses[name].is_isolated]
    return [name for name in together if name != group] if group in together else []


def list_failed_together(group: str, facts: Facts) -> list[str]:
    """Return the replicas that have collapsed together with the group."""
    return _list_partners(group, update_collapses(facts), facts)


def may_leave_router(group: str, facts: Facts) -> bool:
    """Whether the collapse of the group takes it out of the router, provided that another replica serves."""
    collapse = update_collapses(facts).get(group)
    if collapse is None or collapse.is_isolated:
        return True
    return not list_failed_together(group, facts) and _measure_wait(group, facts) >= LEAVE_AFTER_S


def describe_restart_obstacle(rank: ComponentView, facts: Facts) -> str:
    """Return why the group of a collapsed rank does not restart now, or an empty string."""
    group = rank.restart_unit
    collapses = update_collapses(facts)
    if wrong_answers.was_restart_useless(rank, facts):
        return Message("a restart has not helped", "重启未能解决问题")
    if not rank.may_restart_for(wrong_answers.ANSWERS_CHECK):
        return Message(
            "it is not restarted, because it has failed since before the check could act",
            "不会重启：该检查生效之前它就已经失败",
        )
    if partners := list_failed_together(group, facts):
        return Message(
            "it has failed together with {}, so none leaves the router or restarts",
            "它与 {} 同时失败，因此均不会移出路由或重启",
            join_names(partners),
        )
    prefill = list(_get_prefill_groups(group, facts))
    failed_prefill = [name for name in prefill if _is_collapsed(name, collapses)]
    is_recent = _measure_wait(group, facts) < RESTART_AFTER_S
    if failed_prefill and (is_recent or not _are_replaced(failed_prefill, facts)):
        return Message(
            "so does its prefill group {}, which comes first",
            "其 prefill 组 {} 同样如此，将优先处理",
            failed_prefill[0],
        )
    serving = _list_serving([*_list_replicas(group, facts), *prefill], collapses, facts)
    awaited = [name for name in serving if not _has_passed_despite(name, group, facts)]
    if awaited and is_recent:
        return Message("its restart waits for the probes of {}", "其重启正在等待 {} 的探测结果", join_names(awaited))
    if wrong_answers.get_completed_request(rank) < _find_last_recovery(group, facts):
        return Message(
            "its restart waits for new probes, because another group has recovered",
            "另一个组已恢复，其重启正在等待新的探测结果",
        )
    return ""


def _measure_wait(group: str, facts: Facts) -> float:
    """Return for how long the collapsed group has waited for the others. The recovery of one begins the time anew."""
    began_at = update_collapses(facts).get(group, Collapse(facts.now)).changed_at
    return facts.now - max(began_at, _find_last_recovery(group, facts))


def _are_replaced(groups: list[str], facts: Facts) -> bool:
    """Whether replicas get the requests of all these collapsed groups."""
    collapses = update_collapses(facts)
    return all(
        may_leave_router(name, facts) and _list_serving(_list_replicas(name, facts), collapses, facts)
        for name in groups
    )


def _find_last_recovery(group: str, facts: Facts) -> float:
    """Return when the last collapse has ended that may have had the same cause as one of this group."""
    collapses = update_collapses(facts)
    related = (*_list_replicas(group, facts), *_get_prefill_groups(group, facts))
    ends = (collapses[name].changed_at for name in related if name in collapses and collapses[name].is_over)
    return max(ends, default=-math.inf)


def _find_waiting_groups(group: str, facts: Facts) -> dict[str, float]:
    """Return since when each collapsed group has depended on the probes of this one."""
    pool = facts.router_layout.get_pool(group)
    return {
        name: collapse.changed_at
        for name, collapse in sorted(update_collapses(facts).items())
        if name != group and not collapse.is_over and (name in pool or group in _get_prefill_groups(name, facts))
    }


def find_probe_request(group: str, facts: Facts) -> float:
    """Return the time after which the group's ranks need a round of probes. It is -inf if they need none."""
    return max([_find_last_recovery(group, facts), *_find_waiting_groups(group, facts).values()])


def list_passed_despite(group: GroupView, facts: Facts) -> tuple[str, ...]:
    """Return the collapsed groups since whose collapse all ranks of this group and node have passed their probes."""
    waiting = _find_waiting_groups(group.name, facts)
    ranks = wrong_answers.list_probed_ranks(group, facts) if waiting else []
    if any(map(wrong_answers.has_collapsed, ranks)):
        return ()
    passed_at = min(map(wrong_answers.get_completed_request, ranks), default=math.inf)
    return tuple(name for name, since in waiting.items() if passed_at >= since)


def lacks_first_probes(group: GroupView, facts: Facts) -> bool:
    """Whether a rank of this node may still pass its first probes in time, or has a failure that is acted on.

    It is false if no other group depends on that, which saves each node of a large group a write.
    """
    layout = facts.group_layouts.get(group.name)
    if group.name not in facts.router_layout.replicas and not (layout and layout.peers):
        return False
    ranks = wrong_answers.list_probed_ranks(group, facts)
    untested = [rank for rank in ranks if not rank.checks[wrong_answers.ANSWERS_CHECK].passed]
    if group.ready_since is None or facts.now - group.ready_since < FIRST_PROBES_S:
        return bool(untested)
    if group.record.rollout.may_return:
        return any(rank.checks[wrong_answers.ANSWERS_CHECK].failing for rank in untested)
    # A single failing kind restarts nothing, so the group would wait for ever.
    return any(map(wrong_answers.has_collapsed, untested))


def must_hold_clients(group: str, facts: Facts) -> bool:
    """Whether clients wait for the group's first probes while another replica serves: in a rollout, after another
    planned restart, or after a collapse."""
    record = get_group_record(group, facts)
    if record is None or not any(each.lacks_first_probes for each in facts.cluster.phase_reports(group).values()):
        return False
    is_updated = record.rollout.may_return and not record.rollout.has_served
    is_added = record.generation == 1 and get_number(record.rollout.revision) > 1
    # `deploy` rolls out an image by stopping and starting the group.
    is_planned = record.cause.reason is Reason.OPERATOR
    return is_updated or is_added or is_planned or _is_collapsed(group, update_collapses(facts))

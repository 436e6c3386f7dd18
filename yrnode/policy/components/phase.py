"""Determine this node's phase within the group's generation, and which nodes are not ready for it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from yrnode.model.cause import HOST_PROBLEMS
from yrnode.model.cluster import ClusterState
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupKind, GroupState, Phase, PhaseReport
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import PAST_STARTUP, WITH_PROCESS, ComponentState
from yrnode.model.message import Message, join_messages
from yrnode.model.text import join_names
from yrnode.policy.components import component, start_limit
from yrnode.policy.ranks import collapses, wrong_answers
from yrnode.policy.ranks.stuck_starts import is_stuck_here

BEFORE_READY = (Phase.CLEAN, Phase.STARTING)


def build_report(group: GroupView, facts: Facts) -> PhaseReport:
    """Return what this node should publish for its part of the group."""
    phase, detail = _determine_phase(group, facts)
    report = PhaseReport(group.record.generation, phase, group.record.rollout.revision, detail)
    if any(member.spec.uses_coordinator for member in facts.list_members(group)):
        report = replace(report, uses_coordinator=True)
    if not facts.late_searches.isdisjoint(group.members):
        report = replace(report, searches_logs=True)
    if phase is not Phase.READY:
        report = replace(report, history=facts.start_histories.get(group.name))
    # A rank may be ready before the others have completed what follows its load.
    is_starting = phase is Phase.STARTING or (phase is Phase.READY and group.ready_since is None)
    if is_starting and facts.now < start_limit.get_local_progress_end(group, facts):
        report = replace(report, is_progressing=True)
    if phase is Phase.STARTING:
        is_working = group.kind is GroupKind.SERVING and any(map(start_limit.is_working, facts.list_members(group)))
        return replace(report, is_stuck=is_stuck_here(group, facts), is_working=is_working)
    if phase is not Phase.READY:
        return report
    report = replace(
        report,
        holds_up_group=_holds_up_other_nodes(group, facts),
        lacks_first_probes=collapses.lacks_first_probes(group, facts),
        passed_despite=collapses.list_passed_despite(group, facts),
    )
    if not group.record.rollout.may_return:
        return report
    # A revision that runs only because of `restarts.only_exits` must not become the good one.
    is_spared = any(component.find_withheld_failure(member, facts) for member in facts.list_members(group))
    fails_probes = is_spared or wrong_answers.find_failed_trial(group, facts) is not None
    return replace(report, awaits_probes=wrong_answers.awaits_probes(group, facts), fails_probes=fails_probes)


def _holds_up_other_nodes(group: GroupView, facts: Facts) -> bool:
    results = (member.get_result("progress") for member in facts.list_members(group))
    return len(group.record.nodes) > 1 and any("holds_up_group" in result.measurements for result in results)


def is_held_up_by_other_node(group: GroupView, cluster: ClusterState, cluster_synced: bool, node_name: str) -> bool:
    """Whether the group's ranks wait for a long load or save that advances on another node."""
    others = (report for node, report in cluster.phase_reports(group.name).items() if node != node_name)
    return cluster_synced and any(
        each.holds_up_group and each.generation == group.record.generation for each in others
    )


def is_published(group: GroupView, report: PhaseReport, facts: Facts) -> bool:
    """Whether etcd has this report.

    The port and the faults are ignored, because they are added after the decision.
    """
    published = facts.cluster.phase_reports(group.name).get(facts.node_name)
    return published is not None and replace(published, rpc_port=None, ended=()) == report


def _determine_phase(group: GroupView, facts: Facts) -> tuple[Phase, str]:
    state = group.record.state
    members = facts.list_members(group)
    running = [member for member in members if member.state in WITH_PROCESS]
    if group.kind is GroupKind.CACHE:
        # A coordinator is not a member, but it would give its ring to the next generation.
        parts = (part for part in facts.components.values() if part.spec.cache_group == group.name)
        is_stopping = state is not GroupState.RUNNING and any(part.state in WITH_PROCESS for part in parts)
    else:
        remaining = (member for member in running if member.name not in group.record.recovery.lost_ranks)
        is_stopping = any(group.must_stop(c) or c.state is ComponentState.STOPPING for c in remaining)
    if is_stopping:
        return Phase.STOPPING, ""
    if not members:
        is_leaving = not facts.revisions.is_outdated(group.name)
        return (
            (Phase.CLEAN, "")
            if is_leaving
            else (Phase.STOPPING, Message("its revision is not loaded", "其修订版本尚未加载"))
        )
    wanted = [member for member in members if component.should_run(member, facts)]
    if not wanted:
        return (Phase.STOPPING, "") if running else (Phase.STOPPED, _describe_stop_cause(members, group))
    if state is GroupState.FAILED:
        return Phase.FAILED, ""
    for member in wanted:
        if member.cleanup_blocker is not None and member.state is not ComponentState.STOPPED:
            return Phase.FAILED, str(replace(member.cleanup_blocker, component=member.name))
    if state is GroupState.RUNNING:
        return (Phase.READY if all(member.state in PAST_STARTUP for member in wanted) else Phase.STARTING), ""
    unready = {member.name: component.find_unready_dependencies(member, facts) for member in wanted}
    details: list[str] = [
        Message("{} needs {}", "{} 需要 {}", name, join_names(dependencies))
        for name, dependencies in unready.items()
        if dependencies
    ]
    causes = {member.name: member.cause for member in wanted if member.cause and not member.is_clean}
    details += [f"{name} " + cause.message for name, cause in causes.items() if cause.reason in HOST_PROBLEMS]
    is_clean = all(member.is_clean for member in wanted)
    return (Phase.CLEAN, "") if is_clean and not details else (Phase.STOPPING, join_messages("; ", details))


def get_ready_since(group: GroupView, cluster: ClusterState, now: float) -> float | None:
    """Return since when all nodes have been ready for the group's generation, or None. An absent node changes
    nothing."""
    if group.record.recovery.is_active:
        return None
    reports = cluster.phase_reports(group.name)
    present = [reports[node] for node in group.remaining_nodes if node in reports]
    if any((report.generation, report.phase) != (group.record.generation, Phase.READY) for report in present):
        return None
    return now if group.ready_since is None and len(present) == len(group.remaining_nodes) else group.ready_since


def list_groups_with_new_ready_node(old: ClusterState, new: ClusterState) -> Iterator[str]:
    for name, reports in new.reports_by_group.items() if new.reports_by_group is not old.reports_by_group else ():
        before = old.phase_reports(name)
        # No worker has returned when a new daemon reads their reports for the first time.
        is_changed = reports is not before and (name != CACHE_GROUP or bool(before))
        if is_changed and _count_ready(reports) > _count_ready(before):
            yield name


def _count_ready(reports: Mapping[str, PhaseReport]) -> int:
    return sum(report.phase is Phase.READY for report in reports.values())


def get_starting_since(group: GroupView, cluster: ClusterState, now: float) -> dict[str, float]:
    """Return since when each node that is about to become ready has reported that without interruption."""
    reports = cluster.phase_reports(group.name).items()
    return {node: group.starting_since.get(node, now) for node, report in reports if report.phase in BEFORE_READY}


def describe_other_unready_nodes(
    group: GroupView, cluster: ClusterState, cluster_synced: bool, node_name: str
) -> str:
    """Return which other nodes are not known to be ready for the group's generation, or an empty string."""
    if group.record.recovery.is_active:
        return Message("the group is recovering", "该组正在恢复")
    others = [node for node in group.remaining_nodes if node != node_name]
    if others and not cluster_synced:
        return Message("the phases of the other nodes are not known", "其他节点的阶段未知")
    return describe_unready_nodes(others, cluster.phase_reports(group.name), group.record.generation)


def describe_unready_nodes(nodes: Iterable[str], reports: Mapping[str, PhaseReport], generation: int) -> str:
    """Return which of the nodes have not reported that they are ready for the generation, or an empty string."""
    ready = {node for node, r in reports.items() if (r.generation, r.phase) == (generation, Phase.READY)}
    unready = [node for node in nodes if node not in ready]
    return Message("{} not known to be ready", "无法确认 {} 已就绪", join_names(unready)) if unready else ""


def _describe_stop_cause(members: list[ComponentView], group: GroupView) -> str:
    causes = [group.stop_cause, *(member.stop_request for member in members)]
    return next((str(cause) for cause in causes if cause is not None), "")

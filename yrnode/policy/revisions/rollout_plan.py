"""Plan the rollout of one target: what restarts, whether requests are answered meanwhile, and why it is rejected."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from yrnode.model.flag_check import FlagResult
from yrnode.model.group import GroupState, Phase
from yrnode.model.layout import CACHE_GROUP, ETCD_COMPONENT, ROUTER, ROUTER_PROCESS
from yrnode.model.revision import name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import ALL_TARGETS, find_requested_rollouts, get_group_record, is_paused
from yrnode.policy.ranks.lost_ranks import find_restart_blocker
from yrnode.policy.revisions.current import choose_current
from yrnode.policy.revisions.joined_groups import find_joined_groups
from yrnode.policy.revisions.report import RolloutProgress, collect_revision_reports, list_target_statuses
from yrnode.policy.revisions.withdrawal import is_serving, list_substitutes


@dataclass(frozen=True)
class RolloutPlan:
    """`joined`: the groups that change too, with the reason. `interrupted`: serving groups that restart.
    `substitutes`: groups that serve meanwhile. `has_outage`: requests fail for a while."""

    target: str
    joined: Mapping[str, str]
    interrupted: tuple[str, ...]
    substitutes: tuple[str, ...]
    has_outage: bool
    typical_s: float | None


def plan_rollout(target: str, snapshot: Snapshot) -> RolloutPlan:
    if target not in snapshot.group_layouts:
        revisions = snapshot.revisions
        restarts_router = target == ROUTER and bool(snapshot.router_layout.node)
        restarts_router = restarts_router and revisions.is_different(
            ROUTER_PROCESS, revisions.assigned[ROUTER], revisions.current
        )
        return RolloutPlan(target, {}, (), (), restarts_router, snapshot.start_times.components.get(target))
    joined = find_joined_groups(target, lambda _: snapshot.revisions.current, snapshot)
    names = [target, *joined]
    if CACHE_GROUP in names and any(
        spec.restarts_groups for spec in snapshot.revisions.rendered[snapshot.revisions.current].specs
    ):
        names = list(snapshot.group_layouts)
    interrupted = tuple(name for name in names if name != CACHE_GROUP and may_serve(name, snapshot))
    is_replaceable = interrupted and set(interrupted) <= set(snapshot.router_layout.replicas)
    substitutes = tuple(list_substitutes(names, snapshot)) if is_replaceable else ()
    times = {name: s for report in collect_revision_reports(snapshot).values() for name, s in report.start_s.items()}
    known = [times[name] for name in interrupted if name in times]
    cache_s = times.get(CACHE_GROUP, 0) if CACHE_GROUP in names else 0
    typical_s = max(known) + cache_s if known else None
    return RolloutPlan(target, joined, interrupted, substitutes, bool(interrupted) and not substitutes, typical_s)


def may_serve(name: str, snapshot: Snapshot) -> bool:
    """Whether no node reports that the group does not serve. Ranks also serve while their daemon is absent."""
    record = get_group_record(name, snapshot)
    reports = snapshot.cluster.phase_reports(name)
    if record is None or record.state is not GroupState.RUNNING:
        return False
    nodes = record.recovery.list_remaining_nodes(record.nodes)
    return all(reports[node].phase is Phase.READY for node in nodes if node in reports)


def find_rejection(plan: RolloutPlan, member: str, snapshot: Snapshot) -> str:
    """Return why the rollout is not possible, not even by force. `member`: the node whose etcd restarts."""
    revisions = snapshot.revisions
    current = name_revision(revisions.current)
    names = (plan.target, *plan.joined)
    if (newer := choose_current(snapshot)) != revisions.current or revisions.is_provisional:
        return f"this node cannot use {name_revision(newer)}: {revisions.unavailable.get(newer, 'not loaded yet')}"
    for name in (ALL_TARGETS, *names):
        if is_paused(name, snapshot):
            return f"{name} is paused; first run: yrnode resume {name}"
    for name in names:
        if name in snapshot.group_layouts and revisions.get_layout(revisions.current, name) is None:
            reason = f", and {plan.joined[name]}" if name in plan.joined else ""
            return f"{current} does not have {name}{reason}; first run: yrnode stop {name}"
    for first, other in find_requested_rollouts(snapshot).items():
        if first != plan.target and not {first, *other.joined_groups}.isdisjoint(names):
            return f"the rollout of {first} is in progress; retry when it has ended"
    for node in _list_nodes(plan, member, snapshot):
        if node not in snapshot.cluster.nodes:
            return f"{current} needs node {node}, which is absent; start yrnode there, or apply a revision without it"
        check = snapshot.cluster.nodes[node].health.revisions.check
        if check.revision == revisions.current and check.is_unusable:
            # The target would stop, and without a failed start it would not return.
            return f"node {node} rejects {current}: {check.problem}"
    for record in filter(None, (get_group_record(name, snapshot) for name in names)):
        for node in sorted(set(record.nodes) - snapshot.cluster.nodes.keys() - snapshot.cluster.fences.keys()):
            return f"node {node} is absent; if it is powered off, first run: yrnode fence {node} --confirm-off"
    return (
        _find_unready_member(member, snapshot)
        if plan.target == ETCD_COMPONENT
        else _find_missing_node(plan, snapshot)
    )


def _find_missing_node(plan: RolloutPlan, snapshot: Snapshot) -> str:
    """A group may serve without a node that it needs for a start, unless the rollout replaces that node."""
    for name in plan.interrupted:
        layout = snapshot.revisions.get_layout(snapshot.revisions.current, name)
        needed = layout.nodes if layout and name in (plan.target, *plan.joined) else None
        if blocker := find_restart_blocker(name, snapshot, needed_nodes=needed):
            return blocker
    return ""


def _find_unready_member(member: str, snapshot: Snapshot) -> str:
    statuses = (status for status in list_target_statuses(snapshot) if status.name == ETCD_COMPONENT)
    ready = {status.node for status in statuses if status.progress is RolloutProgress.READY}
    unready = sorted(set(snapshot.names.component_nodes[ETCD_COMPONENT]) - ready - {member})
    return f"etcd on {unready[0]} is not ready, and its members restart one at a time" if unready else ""


def _list_nodes(plan: RolloutPlan, member: str, snapshot: Snapshot) -> list[str]:
    """The nodes that start processes from the current revision."""
    current = snapshot.revisions.rendered[snapshot.revisions.current]
    if plan.target not in current.layouts:
        return [member] if member else list(current.list_nodes(plan.target))
    fenced = snapshot.cluster.fences
    pairs = ((name, node) for name in (plan.target, *plan.joined) for node in current.layouts[name].nodes)
    return list(dict.fromkeys(node for name, node in pairs if name != CACHE_GROUP or node not in fenced))


def evaluate_checks(
    plan: RolloutPlan, member: str, snapshot: Snapshot, accepted: Mapping[str, str]
) -> tuple[list[str], list[str]]:
    """Return what the nodes have found in the current revision, and the checks that have not ended yet."""
    current = snapshot.revisions.current
    reports = collect_revision_reports(snapshot)
    problems = []
    unfinished = []
    for node in _list_nodes(plan, member, snapshot):
        check = reports[node].check
        if check.revision != current:
            if accepted.get(node) != current:
                unfinished.append(f"{node} to check {name_revision(current)}")
            continue
        if check.problem:
            problems.append(f"node {node} rejects {name_revision(current)}: {check.problem}")
        for name in sorted(check.flags.keys() & {plan.target, *plan.joined}):
            if check.flags[name].result is FlagResult.REJECTED:
                problems.append(f"vLLM on {node} rejects the flags of {name}: {check.flags[name].detail}")
            elif check.flags[name].result is FlagResult.CHECKING:
                unfinished.append(f"vLLM on {node} to check the flags of {name}")
    return problems, unfinished


def list_missing_backends(snapshot: Snapshot) -> list[str]:
    """Return the groups that have to serve before the router may exchange the groups behind it."""
    old = snapshot.router_layout
    new = snapshot.revisions.rendered[snapshot.revisions.current].router
    serving = [name for name in snapshot.group_layouts if is_serving(name, snapshot)]
    loses_service = old.node and old.can_serve_with(serving) and not new.can_serve_with(serving)
    return [name for name in new.groups if name not in serving] if loses_service else []

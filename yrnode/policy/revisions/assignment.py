"""Decide which revision each target should run, and in which groups this node takes part."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from yrnode.model.facts import ComponentView, Facts
from yrnode.model.group import GroupState
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import WITH_PROCESS, ComponentState
from yrnode.model.revision import RolloutState
from yrnode.model.rollout_target import RolloutTarget, StatePlace
from yrnode.policy.cluster.operator_requests import find_requested_rollouts, get_group_record, is_stopped
from yrnode.policy.revisions.current import list_component_rollouts
from yrnode.policy.revisions.joined_groups import get_group_rollout


def assign_revisions(facts: Facts) -> dict[str, str]:
    """Return the revision that each target should run.

    A group has the revision of its record, and a new one has the current revision.
    """
    revisions = facts.revisions
    assigned = {
        name: _assign_component_target(name, target, facts)
        for name, target in revisions.component_targets.items()
        if target.state_place is StatePlace.EVERY_NODE or name in revisions.rollouts or name in revisions.installed
    }
    router = revisions.get_router_layout(choose_router_revision(assigned, facts))
    routed = set(router.groups) if router else set()
    names = (
        *revisions.rendered[revisions.current].layouts,
        *facts.groups,
        *facts.cluster.records,
        *facts.group_layouts,
    )
    for name in dict.fromkeys(names):
        previous = revisions.assigned.get(name) if _may_be_restored(name, facts) else ""
        revision = get_group_rollout(name, facts).revision or previous or revisions.current
        if name not in assigned and _exists(name, revision, name in routed, facts):
            assigned[name] = revision
    return assigned


def choose_router_revision(assigned: Mapping[str, str], facts: Facts) -> str:
    """Return the revision of the router.

    With several routers, only their own nodes record it, and the other nodes follow the first that reports.
    """
    revisions = facts.revisions
    if ROUTER in assigned or not revisions.has_router_on_each_node:
        return assigned.get(ROUTER, revisions.current)
    reported = [found.rollout.revision for found in list_component_rollouts(ROUTER, facts).values()]
    usable = (each for each in (*reported, revisions.router_revision) if each in revisions.rendered)
    return next(usable, revisions.current)


def _assign_component_target(name: str, target: RolloutTarget, facts: Facts) -> str:
    revisions = facts.revisions
    revision = revisions.rollouts.get(name, RolloutState(revisions.current)).revision
    if not target.is_node_by_node and name not in facts.components:
        # Only the node that runs it records a return.
        for reported in list_component_rollouts(name, facts).values():
            if reported.rollout.returned_from == revision and reported.rollout.revision in revisions.rendered:
                revision = reported.rollout.revision
    return revision


def _may_be_restored(name: str, facts: Facts) -> bool:
    """Whether a node may still write back the group's record. Only the group's own nodes have saved it."""
    if not facts.records_restored or not facts.cluster_synced:
        return True
    layout = facts.group_layouts.get(name)
    cluster = facts.cluster
    if layout is None or name in cluster.records or not facts.records_restored_at:
        return False
    return layout.node_set.isdisjoint(cluster.nodes) and not layout.node_set <= cluster.fences.keys()


def _exists(name: str, revision: str, is_routed: bool, facts: Facts) -> bool:
    """Whether the group exists.

    A group that the current revision does not have exists until it is stopped, also in etcd.
    """
    revisions = facts.revisions
    if revisions.get_layout(revisions.current, name) is not None:
        return True
    group = facts.groups.get(name)
    record = get_group_record(name, facts)
    if group and any(member.state is not ComponentState.STOPPED for member in facts.list_members(group)):
        return True
    if record is None or (revision in revisions.rendered and revisions.get_layout(revision, name) is None):
        return revisions.get_layout(revision, name) is not None
    stored = facts.cluster.records.get(name)
    if stored is not None and stored.record.order < record.order:
        return True
    # Only the group's own nodes change its record, so it stays as it was when they died.
    dead_nodes = facts.cluster.fences.keys() - facts.cluster.nodes.keys()
    is_dead = bool(record.nodes) and dead_nodes.issuperset(record.nodes)
    has_ended = is_stopped(name, facts) and (record.state is not GroupState.RUNNING or is_dead)
    return is_routed or not (has_ended or record.rollout.follows_current)


def takes_part(name: str, facts: Facts) -> bool:
    """Whether this node has members of the group, may still have had some, or is about to get some."""
    revisions = facts.revisions
    record = get_group_record(name, facts)
    candidates = [revisions.assigned[name]]
    if record is not None and record.rollout.follows_current:
        candidates.append(revisions.current)
    # All present nodes of a group may be new ones.
    if rollout := find_requested_rollouts(facts).get(name):
        candidates.append(rollout.revision)
    layouts = filter(None, (revisions.get_layout(revision, name) for revision in candidates))
    is_former = record is not None and facts.node_name in record.nodes
    has_part = name in facts.group_layouts and facts.node_name in facts.group_layouts[name].node_set
    return is_former or has_part or any(facts.node_name in layout.node_set for layout in layouts)


def may_install(target: str, members: Iterable[ComponentView], facts: Facts) -> bool:
    """Whether the target's components here can get the assigned revision: between two of their processes."""
    revisions = facts.revisions
    revision = revisions.assigned[target]
    if revision not in revisions.rendered:
        return False
    stays_here = target in revisions.component_targets and revisions.rendered[revision].list_specs(target)
    is_live = stays_here and not revisions.needs_restart(target, revisions.installed.get(target, ""), revision)
    replaced = (
        member
        for member in members
        if (member.early_revision or not is_live) and revisions.must_replace(member.spec, member.early_revision)
    )
    return not any(member.state in (*WITH_PROCESS, ComponentState.CLEANING) for member in replaced)

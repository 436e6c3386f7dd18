"""Decide which revision each target should run, and in which groups this node takes part."""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.model.group import GroupState
from yrnode.model.layout import ETCD_COMPONENT, ROUTER, ROUTER_PROCESS
from yrnode.model.lifecycle import WITH_PROCESS, ComponentState
from yrnode.model.revision import RolloutState
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.policy.cluster.operator_requests import find_requested_rollouts, get_group_record, is_stopped
from yrnode.policy.revisions.current import list_component_rollouts
from yrnode.policy.revisions.joined_groups import get_group_rollout


def assign_revisions(snapshot: Snapshot) -> dict[str, str]:
    """By target. A group has the revision of its record, and a new one has the current revision."""
    revisions = snapshot.revisions
    assigned = {
        name: revisions.rollouts.get(name, RolloutState(revisions.current)).revision
        for name in (ETCD_COMPONENT, ROUTER)
    }
    if ROUTER not in snapshot.components:
        # Only the router's node records a return.
        for reported in list_component_rollouts(ROUTER, snapshot).values():
            if reported.rollout.returned_from == assigned[ROUTER] and reported.rollout.revision in revisions.rendered:
                assigned[ROUTER] = reported.rollout.revision
    router = revisions.rendered.get(assigned[ROUTER])
    names = (
        *revisions.rendered[revisions.current].layouts,
        *snapshot.groups,
        *snapshot.cluster.records,
        *snapshot.group_layouts,
    )
    for name in dict.fromkeys(names):
        previous = revisions.assigned.get(name) if _may_be_restored(name, snapshot) else ""
        revision = get_group_rollout(name, snapshot).revision or previous or revisions.current
        is_routed = router is not None and name in router.router.groups
        if name not in assigned and _exists(name, revision, is_routed, snapshot):
            assigned[name] = revision
    return assigned


def _may_be_restored(name: str, snapshot: Snapshot) -> bool:
    """Whether a node may still write back the group's record. Only the group's own nodes have saved it."""
    if not snapshot.records_restored or not snapshot.cluster_synced:
        return True
    layout = snapshot.group_layouts.get(name)
    cluster = snapshot.cluster
    if layout is None or name in cluster.records or not snapshot.records_restored_at:
        return False
    return layout.node_set.isdisjoint(cluster.nodes) and not layout.node_set <= cluster.fences.keys()


def _exists(name: str, revision: str, is_routed: bool, snapshot: Snapshot) -> bool:
    """A group that the current revision does not have exists until it is stopped."""
    revisions = snapshot.revisions
    group = snapshot.groups.get(name)
    record = get_group_record(name, snapshot)
    if revisions.get_layout(revisions.current, name) is not None:
        return True
    if group and any(member.state is not ComponentState.STOPPED for member in snapshot.list_members(group)):
        return True
    if record is None or (revision in revisions.rendered and revisions.get_layout(revision, name) is None):
        return revisions.get_layout(revision, name) is not None
    has_ended = is_stopped(name, snapshot) and record.state is not GroupState.RUNNING
    return is_routed or not (has_ended or record.rollout.follows_current)


def takes_part(name: str, snapshot: Snapshot) -> bool:
    """Whether this node has members of the group, may still have had some, or is about to get some."""
    revisions = snapshot.revisions
    record = get_group_record(name, snapshot)
    candidates = [revisions.assigned[name]]
    if record is not None and record.rollout.follows_current:
        candidates.append(revisions.current)
    # All present nodes of a group may be new ones.
    if rollout := find_requested_rollouts(snapshot).get(name):
        candidates.append(rollout.revision)
    layouts = filter(None, (revisions.get_layout(revision, name) for revision in candidates))
    is_former = record is not None and snapshot.node_name in record.nodes
    return is_former or any(snapshot.node_name in layout.node_set for layout in layouts)


def may_install(target: str, members: Iterable[ComponentView], snapshot: Snapshot) -> bool:
    """Whether the target's components here can get the assigned revision: between two of their processes."""
    revisions = snapshot.revisions
    revision = revisions.assigned[target]
    if revision not in revisions.rendered:
        return False
    process = {ROUTER: ROUTER_PROCESS, ETCD_COMPONENT: ETCD_COMPONENT}.get(target)
    if process and not revisions.is_different(process, revisions.installed.get(target, ""), revision):
        return True
    return not any(member.state in (*WITH_PROCESS, ComponentState.CLEANING) for member in members)

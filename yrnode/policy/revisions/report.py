"""Describe which revision each target runs, and what this node publishes about revisions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.layout import CACHE_GROUP, ETCD_COMPONENT, ROUTER
from yrnode.model.lifecycle import RUNNING, ComponentState
from yrnode.model.revision import ComponentRollout, ConfigChange, RevisionReport, RolloutState
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import operator_requests
from yrnode.policy.revisions.current import list_component_rollouts
from yrnode.policy.revisions.withdrawal import is_serving
from yrnode.policy.routing import route


class RolloutProgress(str, Enum):
    """How far a target has come with the revision that it should run."""

    REQUESTED = "requested"  # a rollout waits for its drain
    STARTING = "starting"
    READY = "ready"  # a group also is in the router
    WAITING = "waiting"  # for a node or a dependency, or for its first start
    FAILING = "failing"
    STOPPED = "stopped"


@dataclass(frozen=True)
class TargetStatus:
    """`node`: for a member of etcd. `is_pending`: its processes differ from those of the current revision, in
    `changes`. `is_removed`: the current revision does not have this group. `has_returned`: a rollout of the
    current settings has failed."""

    name: str
    node: str
    rollout: RolloutState
    progress: RolloutProgress
    is_pending: bool
    is_removed: bool
    has_returned: bool
    changes: tuple[ConfigChange, ...]


def build_revision_report(snapshot: Snapshot) -> RevisionReport:
    revisions = snapshot.revisions
    components = {}
    for name, state in revisions.rollouts.items():
        if view := snapshot.components.get(name):
            # Not `assigned`, which follows the state only in the next reconcile.
            is_outdated = revisions.installed.get(name) != state.revision
            is_ending = is_outdated or (view.exit_cause is not None and view.state in RUNNING)
            components[name] = ComponentRollout(
                state, ComponentState.STOPPING if is_ending else view.state, view.should_run
            )
    start_s = {
        name: round(seconds)
        for name, seconds in snapshot.start_times.groups.items()
        if name in snapshot.groups and snapshot.groups[name].nodes[:1] == (snapshot.node_name,)
    }
    current = "" if revisions.is_provisional else revisions.current
    return RevisionReport(current, revisions.check, revisions.has_unapplied_file, components, start_s)


def collect_revision_reports(snapshot: Snapshot) -> dict[str, RevisionReport]:
    """By present node."""
    nodes = snapshot.cluster.nodes if snapshot.cluster_synced else {}
    reports = {name: node.health.revisions for name, node in nodes.items()}
    return reports | {snapshot.node_name: build_revision_report(snapshot)}


def list_target_statuses(snapshot: Snapshot) -> list[TargetStatus]:
    """In the order of a rollout: etcd, cache, groups, router."""
    statuses = list(_list_components(ETCD_COMPONENT, snapshot))
    for name in sorted(snapshot.group_layouts, key=lambda name: name != CACHE_GROUP):
        if (record := operator_requests.get_group_record(name, snapshot)) and record.rollout.revision:
            statuses.append(
                _create_status(name, "", record.rollout, _evaluate_group(name, record, snapshot), snapshot)
            )
    return statuses + list(_list_components(ROUTER, snapshot))


def _create_status(
    name: str, node: str, state: RolloutState, progress: RolloutProgress, snapshot: Snapshot
) -> TargetStatus:
    revisions = snapshot.revisions
    is_removed = name in snapshot.group_layouts and revisions.get_layout(revisions.current, name) is None
    is_pending = not is_removed and revisions.is_different(name, state.revision, revisions.current)
    has_returned = is_pending and not revisions.is_different(name, state.returned_from, revisions.current)
    running = revisions.rendered.get(state.revision)
    changes = running.changes.get(name, ()) if running and is_pending else ()
    return TargetStatus(name, node, state, progress, is_pending, is_removed, has_returned, changes)


def _evaluate_group(name: str, record: GroupRecord, snapshot: Snapshot) -> RolloutProgress:
    requests = operator_requests.find_requested_rollouts(snapshot)
    if any(name in (first, *rollout.joined_groups) for first, rollout in requests.items()):
        return RolloutProgress.REQUESTED
    if operator_requests.is_stopped(name, snapshot):
        return RolloutProgress.STOPPED
    if is_serving(name, snapshot):
        reports = snapshot.cluster.phase_reports(name).values()
        if any(report.fails_probes for report in reports):
            return RolloutProgress.FAILING
        is_waiting = any(report.awaits_probes for report in reports) or _waits_for_router(name, snapshot)
        return RolloutProgress.STARTING if is_waiting else RolloutProgress.READY
    if record.state is GroupState.FAILED or record.failures:
        return RolloutProgress.FAILING
    nodes = snapshot.group_layouts[name].nodes
    lacks_node = any(node in snapshot.absent_nodes or operator_requests.is_stopped(node, snapshot) for node in nodes)
    return RolloutProgress.WAITING if lacks_node or record.rollout.follows_current else RolloutProgress.STARTING


def _waits_for_router(name: str, snapshot: Snapshot) -> bool:
    """A router that does not work is not waited for: it may need a rollout itself."""
    router = snapshot.cluster.nodes.get(snapshot.router_layout.node)
    if router is None or name not in snapshot.router_layout.groups or name in (router.health.routed_groups or ()):
        return False
    has_problem = any(problem.cause.component == ROUTER for problem in router.health.problems)
    return not has_problem and not route.has_failed(snapshot)


def _list_components(name: str, snapshot: Snapshot) -> Iterator[TargetStatus]:
    revisions = snapshot.revisions
    request = snapshot.operator_requests.get(name)
    reported = list_component_rollouts(name, snapshot) if snapshot.cluster_synced else {}
    if own := build_revision_report(snapshot).components.get(name):
        reported[snapshot.node_name] = own
    if name == ROUTER and not reported and name in revisions.rollouts:
        has_router = bool(snapshot.router_layout.node)
        if has_router or revisions.rendered[revisions.current].router.node:
            reported[""] = ComponentRollout(revisions.rollouts[name], ComponentState.STOPPED, has_router)
    rollout = request.rollout if request else None
    for node, component in reported.items():
        progress = (
            _PROGRESS.get(component.state, RolloutProgress.STARTING)
            if component.should_run
            else RolloutProgress.STOPPED
        )
        if rollout and rollout.node in ("", node) and rollout.attempt > component.rollout.attempt:
            progress = RolloutProgress.REQUESTED
        yield _create_status(name, "" if name == ROUTER else node, component.rollout, progress, snapshot)


_PROGRESS = {
    ComponentState.READY: RolloutProgress.READY,
    ComponentState.STOPPED: RolloutProgress.WAITING,
    ComponentState.BACKOFF: RolloutProgress.FAILING,
    ComponentState.FAILED: RolloutProgress.FAILING,
}

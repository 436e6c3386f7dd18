"""Describe which revision each target runs, and what this node publishes about revisions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cluster import NodeRegistration
from yrnode.model.facts import Facts
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import RUNNING, ComponentState, Tier
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import ComponentRollout, RevisionReport, RolloutState
from yrnode.model.rollout_target import RolloutProgress, RolloutTarget, StatePlace, TargetStatus
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import routers
from yrnode.policy.components.component import should_run
from yrnode.policy.components.coordinators import find_outdated_list
from yrnode.policy.components.etcd_ring import find_outdated_endpoints
from yrnode.policy.components.services import find_broken_service, list_dependent_groups
from yrnode.policy.revisions.current import list_component_rollouts
from yrnode.policy.revisions.withdrawal import is_serving
from yrnode.policy.routing import route

REPLACED_MOUNTS = (
    "the container on {nodes} still has the old {paths}, which the host has replaced; "
    "if the content differs, restart the container, which also restarts its ranks"
)


def build_revision_report(facts: Facts) -> RevisionReport:
    revisions = facts.revisions
    components = {}
    for name, state in revisions.rollouts.items():
        if view := facts.components.get(name):
            if name == ROUTER:
                view = next((p for p in routers.list_parts(facts) if p.state is not ComponentState.READY), view)
            # Not `assigned`, which follows the state only in the next reconcile.
            is_outdated = revisions.installed.get(name) != state.revision
            is_ending = is_outdated or (view.exit_cause is not None and view.state in RUNNING)
            shown = ComponentState.STOPPING if is_ending else view.state
            lends_port = name == ROUTER and any(part.lends_port for part in routers.list_parts(facts))
            components[name] = ComponentRollout(state, shown, should_run(view, facts), lends_port)
    start_s = {
        name: round(seconds)
        for name, seconds in facts.start_times.groups.items()
        if name in facts.groups and facts.groups[name].nodes[:1] == (facts.node_name,)
    }
    current = "" if revisions.is_provisional else revisions.current
    return RevisionReport(
        current,
        revisions.check,
        revisions.has_unapplied_file,
        components,
        start_s,
        revisions.replacements.count,
        revisions.own_image,
        revisions.own_image_id,
        revisions.rollback_weights_changed_at,
        revisions.used_weights_changed_at,
        revisions.image_stage,
        revisions.replaced_mounts,
        revisions.source_keys,
    )


def collect_revision_reports(facts: Facts) -> dict[str, RevisionReport]:
    """Return the revision report of each present node."""
    nodes = facts.cluster.nodes if facts.cluster_synced else {}
    reports = {name: node.health.revisions for name, node in nodes.items()}
    return reports | {facts.node_name: build_revision_report(facts)}


def find_replaced_mounts(facts: Facts) -> dict[str, list[str]]:
    """Return the nodes whose containers have old files, by the paths of these."""
    reports = sorted(collect_revision_reports(facts).items())
    return group_pairs((report.replaced_mounts, node) for node, report in reports if report.replaced_mounts)


def list_mount_warnings(facts: Facts) -> list[str]:
    found = find_replaced_mounts(facts).items()
    return [WARNING_MARK + REPLACED_MOUNTS.format(nodes=shorten_names(nodes), paths=paths) for paths, nodes in found]


def list_target_statuses(facts: Facts) -> list[TargetStatus]:
    """Return the rollout status of every target, in the order of their tiers."""
    revisions = facts.revisions
    own = build_revision_report(facts).components
    statuses: list[TargetStatus] = []
    for name, target in revisions.component_targets.items():
        statuses += _list_components(name, target, own.get(name), facts)
    for name, layout in facts.group_layouts.items():
        if (record := operator_requests.get_group_record(name, facts)) and record.rollout.revision:
            status = TargetStatus(
                name=name,
                tier=Tier.CACHE if layout.is_cache else Tier.ENGINE,
                rollout=record.rollout,
                progress=_evaluate_group(name, record, facts),
                is_removed=revisions.get_layout(revisions.current, name) is None,
            )
            status = status if status.is_removed else _compare_with_current(status, revisions)
            find_outdated = find_outdated_list if record.coordinators else find_outdated_endpoints
            if layout.is_cache and (change := find_outdated(record, facts)):
                status = replace(status, is_pending=True, changes=(*status.changes, change))
            statuses.append(status)
    if facts.cluster.fences:
        statuses = [replace(status, fenced_nodes=_list_fenced_nodes(status, facts)) for status in statuses]
    return sorted(statuses, key=lambda status: status.order)


def _list_fenced_nodes(status: TargetStatus, facts: Facts) -> tuple[str, ...]:
    """Return those that the target needs in the current revision. The cache works without them."""
    current = facts.revisions.rendered.get(facts.revisions.current)
    if current is None or status.tier is Tier.CACHE:
        return ()
    if status.tier is Tier.ENGINE:
        needed = current.layouts[status.name].nodes if status.name in current.layouts else ()
    elif status.tier is Tier.ETCD:
        # A member restarts only while all others run.
        needed = tuple(node for node in current.list_nodes(status.name) if node not in facts.cluster.nodes)
    else:
        needed = (status.node,) if status.node else current.list_nodes(status.name)
    return tuple(node for node in needed if node in facts.cluster.fences)


def _compare_with_current(status: TargetStatus, revisions: RevisionView) -> TargetStatus:
    name = status.name
    state = status.rollout
    if not status.is_removed and not revisions.is_different(name, state.revision, revisions.current):
        return status
    has_returned = not status.is_removed and not revisions.is_different(name, state.returned_from, revisions.current)
    running = revisions.rendered.get(state.revision)
    changes = running.changes.get(name, ()) if running else ()
    return replace(status, is_pending=True, has_returned=has_returned, changes=changes)


def _evaluate_group(name: str, record: GroupRecord, facts: Facts) -> RolloutProgress:
    requests = operator_requests.find_requested_rollouts(facts)
    if any(name in (first, *rollout.joined_groups) for first, rollout in requests.items()):
        return RolloutProgress.REQUESTED
    if operator_requests.is_stopped(name, facts):
        return RolloutProgress.STOPPED
    if is_serving(name, facts):
        reports = facts.cluster.phase_reports(name).values()
        if any(report.fails_probes for report in reports):
            return RolloutProgress.FAILING
        is_waiting = any(report.awaits_probes for report in reports) or _waits_for_router(name, facts)
        return RolloutProgress.STARTING if is_waiting else RolloutProgress.READY
    if record.state is GroupState.FAILED or record.failures:
        return RolloutProgress.FAILING
    if record.state is not GroupState.RUNNING and find_broken_service(name, facts):
        return RolloutProgress.WAITING
    nodes = facts.group_layouts[name].nodes
    lacks_node = any(node in facts.absent_nodes or operator_requests.is_stopped(node, facts) for node in nodes)
    return RolloutProgress.WAITING if lacks_node or record.rollout.follows_current else RolloutProgress.STARTING


def _waits_for_router(name: str, facts: Facts) -> bool:
    """Whether a working router still lacks the group.

    A router that does not work is not waited for: it may need a rollout itself.
    """
    if name not in facts.router_layout.groups or route.has_failed(facts):
        return False
    present = routers.list_present_routers(facts).values()
    return any(_is_working(node) and name not in (node.health.routed_groups or ()) for node in present)


def _is_working(router: NodeRegistration) -> bool:
    faults = router.health.faults
    return routers.should_run(router) and not faults.is_router_impaired and not faults.is_service_failing


def _waits_for_backends(node: str, facts: Facts) -> bool:
    """Whether a ready router does not serve yet, although another one does."""
    found = routers.list_present_routers(facts).get(node)
    serving = routers.list_serving_routers(facts)
    return found is not None and _is_working(found) and bool(serving) and node not in serving


def _list_components(
    name: str, target: RolloutTarget, own: ComponentRollout | None, facts: Facts
) -> Iterator[TargetStatus]:
    revisions = facts.revisions
    current_nodes = dict.fromkeys(revisions.rendered[revisions.current].list_nodes(name))
    reported = list_component_rollouts(name, facts) if facts.cluster_synced else {}
    if own is not None:
        reported[facts.node_name] = own
    if not reported and not target.is_node_by_node and name in revisions.rollouts:
        rollout = revisions.rollouts[name]
        # The names follow the rollout only in the next reconcile, so they lack a target that it has just added.
        rendered = revisions.rendered.get(rollout.revision)
        should_run = bool(facts.names.component_nodes.get(name) or (rendered and rendered.list_nodes(name)))
        if should_run or current_nodes:
            reported[""] = ComponentRollout(rollout, ComponentState.STOPPED, should_run)
    if target.needs_quorum and facts.cluster_synced:
        # A new member reports only after it has read the revision.
        for node in [node for node in current_nodes if node in facts.cluster.nodes and node not in reported]:
            reported[node] = ComponentRollout(RolloutState(revisions.current), ComponentState.CLEANING)
    # A target that changes on all its nodes at once is one step.
    for node, component in list(reported.items())[: None if target.is_node_by_node else 1]:
        status = TargetStatus(
            name=name,
            node=node if target.is_node_by_node else "",
            tier=target.tier,
            rollout=component.rollout,
            progress=_evaluate_component(name, node, component, facts),
            is_removed=target.state_place is StatePlace.OWN_NODES and node not in current_nodes,
            needed_by=list_dependent_groups(name, facts),
        )
        yield _compare_with_current(status, revisions)


def _evaluate_component(name: str, node: str, component: ComponentRollout, facts: Facts) -> RolloutProgress:
    request = facts.operator_requests.get(name)
    rollout = request.rollout if request else None
    if rollout and rollout.node in ("", node) and rollout.attempt > component.rollout.attempt:
        return RolloutProgress.REQUESTED
    if not component.should_run:
        return RolloutProgress.STOPPED
    if name == ROUTER and component.state is ComponentState.READY and _waits_for_backends(node, facts):
        return RolloutProgress.STARTING
    return _PROGRESS.get(component.state, RolloutProgress.STARTING)


_PROGRESS = {
    ComponentState.READY: RolloutProgress.READY,
    ComponentState.STOPPED: RolloutProgress.WAITING,
    ComponentState.BACKOFF: RolloutProgress.FAILING,
    ComponentState.FAILED: RolloutProgress.FAILING,
}

"""Give the node state the groups, layouts and components of the revisions that they run. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import KnownNames
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupKind, GroupRecord, GroupState
from yrnode.model.layout import CACHE_GROUP, COORDINATOR, ROUTER, RouterLayout
from yrnode.model.lifecycle import RUNNING, ComponentState, Tier
from yrnode.model.rendered import RenderedRevision, RevisionView
from yrnode.model.revision import RolloutState
from yrnode.model.rollout_target import StatePlace
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import ALL_TARGETS
from yrnode.policy.group.cache_nodes import add_nodes_with_ranks
from yrnode.policy.group.decision import create_first_record
from yrnode.policy.revisions import assignment, spare_rollouts
from yrnode.policy.revisions.changed_checks import get_limits, postpone_limits


def set_current_revision(state: NodeState, current: str, rendered: Mapping[str, RenderedRevision]) -> None:
    """Make a revision the current one in the node's state.

    A node's first revision is also that of its targets, unless one already runs from the node's own file.
    """
    before = state.revisions.current
    if current != before:
        state.revisions = replace(state.revisions, source_keys={})
    state.revisions = replace(state.revisions, current=current, is_provisional=False, rendered=rendered)
    for name, target in rendered[current].targets.items():
        if target.state_place is StatePlace.EVERY_NODE:
            is_running = name in state.components and state.components[name].state in RUNNING
            runs_file = is_running and state.revisions.is_different(name, before, current)
            _add_rollout_state(state, name, before if runs_file else current)


def _add_rollout_state(state: NodeState, name: str, revision: str) -> None:
    """Give a target its first rollout state. An earlier request does not apply to it."""
    if name not in state.revisions.rollouts:
        request = state.cluster.operator_requests.get(name)
        first = RolloutState(revision, attempt=request.rollout.attempt if request and request.rollout else 0)
        state.revisions = replace(state.revisions, rollouts={**state.revisions.rollouts, name: first})


def follow_revisions(state: NodeState, now: float) -> None:
    """Assign the revisions to the targets, and install those that are due. This runs before each decision."""
    # A node has no rollout states before its first revision.
    for name in state.revisions.component_targets if state.revisions.rollouts else ():
        if state.node_name in state.revisions.rendered[state.revisions.current].list_nodes(name):
            _add_rollout_state(state, name, state.revisions.current)
    _prepare_new_members(state)
    _copy_rollouts(state, state.create_snapshot(now))
    snapshot = state.create_snapshot(now)
    assigned = assignment.assign_revisions(snapshot)
    router_revision = assignment.choose_router_revision(assigned, snapshot)
    if (assigned, router_revision) != (state.revisions.assigned, state.revisions.router_revision):
        state.revisions = replace(state.revisions, assigned=assigned, router_revision=router_revision)
    _update_layouts(state)
    for name in [name for name in state.groups if name not in assigned]:
        _remove_group(state, name)
    snapshot = state.create_snapshot(now)
    for target, revision in assigned.items():
        with state.catch(f"revision of {target}"):
            _follow_revision(state, target, revision, snapshot)


def _prepare_new_members(state: NodeState) -> None:
    """Let a node that becomes a member of etcd start it with the current revision, unless it replaces a member."""
    revisions = state.revisions
    successors = [step.new for step in revisions.replacements.history[-1:]]
    if state.node_name in (*revisions.spares.machines, *successors):
        return
    for name, rollout in revisions.rollouts.items():
        is_unused = (
            revisions.has_tier(name, Tier.ETCD) and name in revisions.installed and name not in state.components
        )
        if is_unused and rollout.revision != revisions.current:
            state.set_rollout(name, RolloutState(revisions.current, rollout.attempt))


def _copy_rollouts(state: NodeState, snapshot: Snapshot) -> None:
    if state.revisions.rollouts and spare_rollouts.is_idle_spare(snapshot):
        for target, rollout in spare_rollouts.copy_rollouts(snapshot).items():
            if rollout != state.revisions.rollouts.get(target):
                state.set_rollout(target, rollout)


def _follow_revision(state: NodeState, target: str, revision: str, snapshot: Snapshot) -> None:
    members = [view for view in state.components.values() if view.spec.rollout_target == target]
    if target not in state.revisions.component_targets:
        # A revision has a worker also for a node that has left the cache.
        is_unused = all(view.spec.cache_group and view.state is ComponentState.STOPPED for view in members)
        if is_unused and not assignment.takes_part(target, snapshot):
            _remove_group(state, target)
            return
        add_group(state, target, snapshot.now)
    keeps = state.revisions.is_outdated(target) and not assignment.may_install(target, members, snapshot)
    install_revision(state, target, state.revisions.installed.get(target, "") if keeps else revision, snapshot.now)
    revisions = state.revisions
    is_own = target in revisions.targets and revisions.targets[target].state_place is StatePlace.OWN_NODES
    is_copied = spare_rollouts.is_idle_spare(snapshot) and target in revisions.rendered[revisions.current].targets
    if is_own and not is_copied and target not in state.components and not revisions.is_outdated(target):
        rollouts = {name: rollout for name, rollout in revisions.rollouts.items() if name != target}
        state.revisions = replace(revisions, rollouts=rollouts)
        _uninstall_target(state, target)


def _update_layouts(state: NodeState) -> None:
    revisions = state.revisions
    current = revisions.rendered[revisions.current]
    # Until a revision is loaded, its group keeps its layout.
    found = (
        (name, revisions.get_layout(revision, name) or state.group_layouts.get(name) or current.layouts.get(name))
        for name, revision in revisions.assigned.items()
    )
    layouts = add_nodes_with_ranks({name: layout for name, layout in found if layout})
    router = _build_router_layout(state)
    state.router_layout = router.select_groups(layouts)
    state.settings = current.settings
    used = (node for layout in layouts.values() for node in layout.nodes)
    nodes = tuple(dict.fromkeys((state.node_name, *current.nodes, *used, *router.nodes)))
    components = _list_component_nodes(revisions)
    cache = state.groups.get(CACHE_GROUP) or state.cluster.records.get(CACHE_GROUP)
    if CACHE_GROUP in layouts and cache is not None and cache.record.coordinators:
        components[COORDINATOR] = tuple(
            node for node in cache.record.coordinators if node in layouts[CACHE_GROUP].node_set
        )
    # A return needs to know whether the nodes of an earlier revision are present.
    known = frozenset(nodes).union(*(rendered.nodes for rendered in revisions.rendered.values()))
    targets = known.union(
        [ALL_TARGETS],
        current.targets,
        revisions.component_targets,
        revisions.assigned,
        components,
        state.cluster.records,
        state.operator_requests,
    )
    state.group_layouts = layouts
    state.cluster_nodes = nodes
    state.names = KnownNames(known, targets, components)


def _build_router_layout(state: NodeState) -> RouterLayout:
    revisions = state.revisions
    current = revisions.rendered[revisions.current].router
    running = revisions.get_router_layout(revisions.assigned.get(ROUTER, revisions.router_revision)) or current
    if not revisions.has_router_on_each_node:
        return running
    # A router that the current revision does not have runs until its rollout.
    present = (name for name, node in state.cluster.nodes.items() if ROUTER in node.health.revisions.components)
    own = [state.node_name] if ROUTER in state.components else []
    return replace(running, nodes=tuple(dict.fromkeys((*current.nodes, *present, *own))), address=current.address)


def _list_component_nodes(revisions: RevisionView) -> dict[str, tuple[str, ...]]:
    """Return the nodes of each component, as in the revision of its target.

    If only the target's own nodes have that revision, the current one counts.
    """
    targets = dict(revisions.rendered[revisions.current].targets)
    for name, revision in revisions.assigned.items():
        target = revisions.rendered[revision].targets.get(name) if revision in revisions.rendered else None
        if target is not None and target.state_place is not StatePlace.OWN_NODES:
            targets[name] = target
    in_order = sorted(targets.values(), key=lambda target: target.tier.order)
    return {name: nodes for target in in_order for name, nodes in target.component_nodes.items()}


def add_group(state: NodeState, name: str, now: float) -> None:
    """Add the group without members, or update its layout."""
    if name not in state.groups:
        kind = GroupKind.CACHE if state.revisions.has_tier(name, Tier.CACHE) else GroupKind.SERVING
        state.restore_group(GroupView(name, _choose_record(state, name), (), kind, record_read_at=now))
        state.update_desired_groups()
    group = state.groups[name]
    layout = state.group_layouts.get(name)
    keys = ("nodes", "config_digest", "coupled_groups")
    if layout is not None and any(getattr(group, key) != getattr(layout, key) for key in keys):
        state.restore_group(replace(group, **{key: getattr(layout, key) for key in keys}))


def _choose_record(state: NodeState, name: str) -> GroupRecord:
    """Return the record with which a group is added to this node.

    A restored etcd may lack the stop of a removed group, and with it the cache that has got its last blocks.
    """
    stored = state.cluster.records.get(name)
    if stored is None:
        return create_first_record()
    revisions = state.revisions
    former = revisions.former_groups.get(name)
    if former is None or former.state is GroupState.RUNNING or revisions.get_layout(revisions.current, name):
        return stored.record
    has_lost_stop = state.node_name in stored.record.nodes and stored.record.order < former.order
    return former if has_lost_stop else stored.record


def _remove_group(state: NodeState, name: str) -> None:
    if name in state.groups and not state.groups[name].write_pending:
        if state.groups[name].clean_generation:
            former = {**state.revisions.former_groups, name: state.groups[name].record}
            state.revisions = replace(state.revisions, former_groups=former)
        state.groups = {other: group for other, group in state.groups.items() if other != name}
        _uninstall_target(state, name)


def _uninstall_target(state: NodeState, name: str) -> None:
    state.components = {c.name: c for c in state.components.values() if c.spec.rollout_target != name}
    installed = {target: revision for target, revision in state.revisions.installed.items() if target != name}
    state.revisions = replace(state.revisions, installed=installed)


def _is_unused_coordinator(state: NodeState, spec: ComponentSpec) -> bool:
    """Whether this is a coordinator that the cache's record does not name, and that has stopped."""
    if spec.tier is not Tier.COORDINATOR or state.node_name in state.groups[CACHE_GROUP].record.coordinators:
        return False
    return spec.name not in state.components or state.components[spec.name].state is ComponentState.STOPPED


def install_revision(state: NodeState, target: str, revision: str, now: float, *, adopts: bool = False) -> None:
    """Replace the target's components. With the same revision as before, only live keys or replacements differ.

    `adopts`: the records are not loaded yet, so a coordinator may run on any node.
    """
    revisions = state.revisions
    components = state.components
    if revision not in revisions.rendered:
        return
    specs = revisions.rendered[revision].list_specs(target)
    unused = {spec.name for spec in specs if not adopts and _is_unused_coordinator(state, spec)}
    specs = [spec for spec in specs if spec.name not in unused]
    is_new = revisions.installed.get(target) != revision
    specs = [postpone_limits(spec, components.get(spec.name), revisions.check_limits) for spec in specs]
    # After a replacement or a change of `etcd.nodes`, a component has no spec. It remains until it has stopped.
    unspecified = () if specs else (view for view in components.values() if view.spec.rollout_target == target)
    has_left = {view.state for view in unspecified} == {ComponentState.STOPPED} or not unused.isdisjoint(components)
    has_specs = all(spec.name in components and components[spec.name].spec is spec for spec in specs)
    if has_specs and not is_new and not has_left:
        return
    views = [view for view in components.values() if view.spec.rollout_target != target]
    for spec in specs:
        view = components.get(spec.name) or ComponentView(spec, ComponentState.STOPPED, now, not state.shutting_down)
        if is_new and view.state in (ComponentState.STOPPED, ComponentState.BACKOFF, ComponentState.FAILED):
            view = replace(view, state=ComponentState.STOPPED, deadline=None, failure_count=0, cleanup_blocker=None)
        checks = {check.name: view.checks.get(check.name, CheckHistory()) for check in spec.checks}
        views.append(replace(view, spec=spec, checks=checks, early_revision="" if is_new else view.early_revision))
    order = {spec.name: at for at, spec in enumerate(revisions.rendered[revisions.current].specs)}
    views.sort(key=lambda view: (view.tier.order, order.get(view.name, len(order))))
    state.components = {view.name: view for view in views}
    limits = {spec.name: {check.name: get_limits(check) for check in spec.checks} for spec in specs}
    state.revisions = replace(
        revisions,
        installed={**revisions.installed, target: revision},
        check_limits={**revisions.check_limits, **limits},
    )
    if target in state.groups:
        # The cache is ready, or stopped, as its workers are.
        members = tuple(spec.name for spec in specs if spec.tier is not Tier.COORDINATOR)
        state.restore_group(replace(state.groups[target], members=members))


def install_saved_revisions(state: NodeState, installed: Mapping[str, str], now: float) -> None:
    """Create the components that an earlier daemon may have left running, so that this one adopts them."""
    revisions = state.revisions
    current = (spec.rollout_target for spec in revisions.rendered[revisions.current].specs)
    for target in dict.fromkeys((*installed, *current)):
        revision = installed.get(target, "")
        if target not in revisions.component_targets and target not in revisions.rollouts:
            add_group(state, target, now)
        revision = revision if revision in revisions.rendered else revisions.current
        install_revision(state, target, revision, now, adopts=True)
    state.revisions = replace(state.revisions, assigned=state.revisions.installed)
    _update_layouts(state)
    for name in state.groups:
        add_group(state, name, now)

"""Give the node state the groups, layouts and components of the revisions that they run. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import KnownNames
from yrnode.model.group import GroupKind
from yrnode.model.layout import CACHE_GROUP, ETCD_COMPONENT, ROUTER
from yrnode.model.lifecycle import RUNNING, ComponentState
from yrnode.model.rendered import RenderedRevision
from yrnode.model.revision import RolloutState
from yrnode.model.snapshot import ComponentView, GroupView, Snapshot
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import ALL_TARGETS
from yrnode.policy.group.decision import create_first_record
from yrnode.policy.revisions import assignment
from yrnode.policy.revisions.changed_checks import get_limits, postpone_limits
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT


def set_current_revision(state: NodeState, current: str, rendered: Mapping[str, RenderedRevision]) -> None:
    """A node's first revision is also that of its router. Its etcd may already run from the node's own file."""
    revisions = state.revisions
    rollouts = {}
    for name in (ETCD_COMPONENT, ROUTER):
        request = state.cluster.operator_requests.get(name)
        attempt = request.rollout.attempt if request and request.rollout else 0
        runs_file = name in state.components and state.components[name].state in RUNNING
        runs_file = runs_file and replace(revisions, rendered=rendered).is_different(name, revisions.current, current)
        rollouts[name] = revisions.rollouts.get(name) or RolloutState(
            revisions.current if runs_file else current, attempt
        )
    state.revisions = replace(revisions, current=current, is_provisional=False, rendered=rendered, rollouts=rollouts)


def follow_revisions(state: NodeState, now: float) -> None:
    """Called before each decision."""
    assigned = assignment.assign_revisions(state.create_snapshot(now))
    if assigned != state.revisions.assigned:
        state.revisions = replace(state.revisions, assigned=assigned)
    _update_layouts(state)
    for name in [name for name in state.groups if name not in assigned]:
        _remove_group(state, name)
    snapshot = state.create_snapshot(now)
    for target, revision in assigned.items():
        with state.catch(f"revision of {target}"):
            _follow_revision(state, target, revision, snapshot)


def _follow_revision(state: NodeState, target: str, revision: str, snapshot: Snapshot) -> None:
    members = [view for view in state.components.values() if view.spec.rollout_target == target]
    if target not in (ETCD_COMPONENT, ROUTER):
        if not members and not assignment.takes_part(target, snapshot):
            _remove_group(state, target)
            return
        add_group(state, target, snapshot.now)
    keeps = state.revisions.is_outdated(target) and not assignment.may_install(target, members, snapshot)
    install_revision(state, target, state.revisions.installed.get(target, "") if keeps else revision, snapshot.now)


def _update_layouts(state: NodeState) -> None:
    revisions = state.revisions
    current = revisions.rendered[revisions.current]
    running = {name: revisions.rendered.get(revision, current) for name, revision in revisions.assigned.items()}
    # Until a revision is loaded, its group keeps its layout.
    found = (
        (name, revisions.get_layout(revision, name) or state.group_layouts.get(name) or current.layouts.get(name))
        for name, revision in revisions.assigned.items()
    )
    layouts = {name: layout for name, layout in found if layout}
    router = running[ROUTER].router
    groups, replicas = (
        tuple(name for name in names if name in layouts) for names in (router.groups, router.replicas)
    )
    state.router_layout = replace(router, groups=groups, replicas=replicas)
    state.settings = current.settings
    used = (node for layout in layouts.values() for node in layout.nodes)
    nodes = tuple(dict.fromkeys((state.node_name, *current.nodes, *used, *filter(None, [router.node]))))
    components = {ETCD_COMPONENT: (), WORKER_COMPONENT: ()} | {
        name: places
        for target in sorted(running, key=lambda target: target == ROUTER)
        for name, places in running[target].component_nodes.get(target, {}).items()
    }
    # A return needs to know whether the nodes of an earlier revision are present.
    known = frozenset(nodes).union(*(rendered.nodes for rendered in revisions.rendered.values()))
    targets = known.union(
        (ALL_TARGETS, CACHE_GROUP), running, components, state.cluster.records, state.operator_requests
    )
    state.group_layouts = layouts
    state.cluster_nodes = nodes
    state.names = KnownNames(known, targets, components)


def add_group(state: NodeState, name: str, now: float) -> None:
    """Add the group without members, or update its layout."""
    if name not in state.groups:
        stored = state.cluster.records.get(name)
        kind = GroupKind.CACHE if name == CACHE_GROUP else GroupKind.SERVING
        state.restore_group(
            GroupView(name, stored.record if stored else create_first_record(), (), kind, record_read_at=now)
        )
        state.update_desired_groups()
    group = state.groups[name]
    layout = state.group_layouts.get(name)
    keys = ("nodes", "config_digest", "coupled_groups")
    if layout is not None and any(getattr(group, key) != getattr(layout, key) for key in keys):
        state.restore_group(replace(group, **{key: getattr(layout, key) for key in keys}))


def _remove_group(state: NodeState, name: str) -> None:
    if name in state.groups and not state.groups[name].write_pending:
        if state.groups[name].clean_generation:
            state.revisions = replace(state.revisions, former_groups=state.revisions.former_groups | {name})
        state.components = {c.name: c for c in state.components.values() if c.spec.rollout_target != name}
        state.groups = {other: group for other, group in state.groups.items() if other != name}
        installed = {target: revision for target, revision in state.revisions.installed.items() if target != name}
        state.revisions = replace(state.revisions, installed=installed)


def install_revision(state: NodeState, target: str, revision: str, now: float) -> None:
    """Replace the target's components. With the same revision as before, only their checks may have changed."""
    revisions = state.revisions
    components = state.components
    if revision not in revisions.rendered:
        return
    specs = revisions.rendered[revision].list_specs(target)
    is_new = revisions.installed.get(target) != revision
    specs = [postpone_limits(spec, components.get(spec.name), revisions.check_limits) for spec in specs]
    if not is_new and all(spec.name in components and components[spec.name].spec is spec for spec in specs):
        return
    views = [view for view in components.values() if view.spec.rollout_target != target]
    for spec in specs:
        view = components.get(spec.name) or ComponentView(spec, ComponentState.STOPPED, now, not state.shutting_down)
        if is_new and view.state in (ComponentState.STOPPED, ComponentState.BACKOFF, ComponentState.FAILED):
            view = replace(view, state=ComponentState.STOPPED, deadline=None, failure_count=0, cleanup_blocker=None)
        checks = {check.name: view.checks.get(check.name, CheckHistory()) for check in spec.checks}
        views.append(replace(view, spec=spec, checks=checks))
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
        state.restore_group(replace(state.groups[target], members=tuple(spec.name for spec in specs)))


def install_saved_revisions(state: NodeState, installed: Mapping[str, str], now: float) -> None:
    """At the start: create the components that an earlier daemon may have left running, so that they are adopted."""
    revisions = state.revisions
    for target in dict.fromkeys(
        (*installed, *(spec.rollout_target for spec in revisions.rendered[revisions.current].specs))
    ):
        revision = installed.get(target, "")
        if target not in (ETCD_COMPONENT, ROUTER):
            add_group(state, target, now)
        install_revision(state, target, revision if revision in revisions.rendered else revisions.current, now)
    state.revisions = replace(state.revisions, assigned={ROUTER: revisions.current, **state.revisions.installed})
    _update_layouts(state)
    for name in state.groups:
        add_group(state, name, now)

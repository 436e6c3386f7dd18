"""Determine whether this node is ready, which of its components are not, and why."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.group import GroupKind
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import RUNNING, WITH_PROCESS, ComponentState, Tier
from yrnode.model.message import Message, join_messages
from yrnode.model.snapshot import Snapshot
from yrnode.model.terms import name_state
from yrnode.policy.components.component import get_loss, should_run
from yrnode.policy.components.services import list_dependent_groups


def list_unready_components(snapshot: Snapshot) -> list[ComponentView]:
    """Return the components that should run, but are not ready or have just exited."""
    return [
        component
        for component in snapshot.components.values()
        if should_run(component, snapshot)
        and (component.state is not ComponentState.READY or component.exit_cause is not None)
        and not _is_optional(component, snapshot)
    ]


def _is_optional(component: ComponentView, snapshot: Snapshot) -> bool:
    """Whether the node is ready without this component.

    A service that no group needs must not take a node that answers requests out of a load balancer.
    """
    if component.tier is not Tier.SERVICE or component.spec.group or list_dependent_groups(component.name, snapshot):
        return False
    return any(snapshot.list_higher_components(Tier.SERVICE))


def should_serve(snapshot: Snapshot) -> bool:
    """Whether a serving group should run on this node. Without such groups: whether any component should."""
    groups = [group for group in snapshot.groups.values() if group.kind is GroupKind.SERVING]
    if groups:
        # The loss of its ranks must not take the router's node out of a load balancer.
        node = snapshot.node_name
        has_router = ROUTER in snapshot.components
        return any(g.should_run and (has_router or node not in g.record.recovery.vacated_nodes) for g in groups)
    return any(should_run(component, snapshot) for component in snapshot.components.values())


def find_vacated_group(snapshot: Snapshot) -> str:
    """Return a group that serves on without this node's ranks, or an empty string."""
    groups = (group for group in snapshot.groups.values() if group.should_run)
    return next((group.name for group in groups if snapshot.node_name in group.record.recovery.vacated_nodes), "")


def explain_idle_node(snapshot: Snapshot) -> Cause:
    """Return why the node should not serve."""
    if not snapshot.components:
        is_spare = snapshot.node_name in snapshot.revisions.spares.machines
        return Cause(
            Reason.OPERATOR,
            Message("this node is a spare", "本节点是备用节点")
            if is_spare
            else Message("no component runs on this node", "本节点没有运行任何组件"),
        )
    if group := find_vacated_group(snapshot):
        return Cause(
            Reason.SCALED_DOWN,
            Message("{} continues without its ranks on this node", "{} 在缺少本节点 rank 的情况下继续运行", group),
        )
    requester = "yrnode deploy" if snapshot.node_name in snapshot.deploy_stops else Message("an operator", "运维人员")
    return Cause(
        Reason.OPERATOR,
        Message(
            "all {} are stopped by {}",
            "所有{}已停止（{}）",
            Message("groups", "组") if snapshot.groups else Message("components", "组件"),
            requester,
        ),
    )


def explain_unready_node(snapshot: Snapshot) -> Cause:
    """Return why the node has ceased to be ready. A rollout or another requested restart is no failure."""
    unready = list_unready_components(snapshot)
    if not unready:
        return explain_idle_node(snapshot)
    states = (
        Message(
            "{} {}",
            "{} {}",
            c.name,
            Message("has exited", "已退出") if c.exit_cause else Message("is {}", "{}", name_state(c.state)),
        )
        for c in unready
    )
    is_requested = all(_restarts_on_request(component, snapshot) for component in unready)
    return Cause(Reason.OPERATOR if is_requested else Reason.CHECK_FAILED, join_messages(", ", states))


def _restarts_on_request(component: ComponentView, snapshot: Snapshot) -> bool:
    if component.exit_cause is not None or component.state is ComponentState.UNHEALTHY:
        return False
    group = snapshot.groups.get(component.spec.group or component.spec.cache_group or "")
    if group is not None and (group.must_stop(component) or not component.generation):
        return not group.record.cause.is_problem and group.record.incident is None
    # A component that a rollout has added has never been stopped.
    return component.stop_cause is None or component.stop_cause.reason is Reason.OPERATOR


def is_node_ready(snapshot: Snapshot) -> bool:
    return not snapshot.shutting_down and should_serve(snapshot) and not list_unready_components(snapshot)


def get_current_cause(component: ComponentView, snapshot: Snapshot) -> Cause | None:
    """Return why the component is in its present state. None if nothing has happened yet."""
    if not should_run(component, snapshot) and component.state not in WITH_PROCESS:
        group = snapshot.groups.get(component.spec.group or "")
        return (
            (group.stop_cause if group else component.stop_request)
            or get_loss(component, snapshot)
            or component.cause
        )
    if component.state is ComponentState.CLEANING and component.cleanup_blocker:
        return component.cleanup_blocker
    if component.state in RUNNING and component.exit_cause:
        return component.exit_cause
    # The end of a stop does not explain why there was one.
    has_stopped = component.cause is not None and component.cause.reason is Reason.STOPPED
    return component.stop_cause if has_stopped else component.cause

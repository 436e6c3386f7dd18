"""Decide what a router may do while others can answer in its place. Each node decides for its own router."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration, OperatorRequest
from yrnode.model.layout import KEEPALIVED, RELAY, ROUTER, RouterLayout
from yrnode.model.lifecycle import RUNNING, ComponentState
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.policy.cluster.operator_requests import is_component_paused

FINISH_REQUESTS_S = 60.0
"""How long a router may finish its requests after a planned stop that sets no time."""


def list_present_routers(snapshot: Snapshot) -> dict[str, NodeRegistration]:
    """Return what the routers' nodes have last published, in the order of the cluster file."""
    nodes = snapshot.cluster.nodes
    return {node: nodes[node] for node in snapshot.router_layout.nodes if node in nodes}


def list_serving_routers(snapshot: Snapshot) -> list[str]:
    """Return the nodes whose router has enough groups, and has not failed its test."""
    routed = {node: found.health.routed_groups for node, found in list_present_routers(snapshot).items()}
    return [node for node, groups in routed.items() if groups and _are_enough(groups, snapshot.router_layout)]


def _are_enough(routed: tuple[str, ...], layout: RouterLayout) -> bool:
    if set(routed) <= set(layout.groups):
        return layout.can_answer_with(routed)
    # During a rollout, another router may have other groups, whose roles are not known here.
    return len(routed) >= (2 if layout.decode else 1)


def list_other_serving_routers(node: str, snapshot: Snapshot) -> list[str]:
    """Return the nodes whose routers can serve in place of this node's router."""
    others = (other for other in list_serving_routers(snapshot) if other != node)
    return [other for other in others if is_ready(snapshot.cluster.nodes[other])]


def is_ready(registration: NodeRegistration) -> bool:
    """Whether the node's router is ready, and so is keepalived, if it has one."""
    reported = registration.health.revisions.components
    parts = (reported[name] for name in (ROUTER, KEEPALIVED) if name in reported)
    return ROUTER in reported and all(part.state is ComponentState.READY for part in parts)


def should_run(registration: NodeRegistration) -> bool:
    """Whether the node has not reported that its router is stopped on purpose."""
    reported = registration.health.revisions.components.get(ROUTER)
    return reported is None or reported.should_run


def find_node_stop(node: str, snapshot: Snapshot) -> OperatorRequest | None:
    """Return the request by which the node is stopped, or is being drained."""
    request = snapshot.operator_requests.get(node)
    return request if request is not None and request.stops_target else None


def has_successor(snapshot: Snapshot) -> bool:
    """Whether a router that is at least as good as this node's runs on a node that stays."""
    own = snapshot.node_name
    serving = list_serving_routers(snapshot)
    return any(
        node != own and is_ready(found) and (node in serving or own not in serving)
        for node, found in list_present_routers(snapshot).items()
        if find_node_stop(node, snapshot) is None
    )


def get_entrance(snapshot: Snapshot) -> str:
    """Return the component that has the connections of clients."""
    return RELAY if RELAY in snapshot.components else ROUTER


def list_parts(snapshot: Snapshot) -> list[ComponentView]:
    """Return this node's router and its relay, as far as it has them."""
    return [snapshot.components[name] for name in (ROUTER, RELAY) if name in snapshot.components]


def has_relay(snapshot: Snapshot) -> bool:
    return any(part.spec.is_relay for part in list_parts(snapshot))


def may_restart_unnoticed(snapshot: Snapshot) -> bool:
    """Whether a relay would hold the requests during a restart of the router, and no operator has other plans."""
    return RELAY in snapshot.components and all(
        part.state is ComponentState.READY and part.should_run and not is_component_paused(part, snapshot)
        for part in list_parts(snapshot)
    )


def find_stop_with_node(component: ComponentView, snapshot: Snapshot) -> Cause | None:
    """Return why the router or the relay must stop together with its node, or None.

    The router of a node that is drained or stopped runs only while no other one can take its requests.
    """
    if component.name == RELAY and (stop := snapshot.components[ROUTER].stop_request):
        # Its clients would wait in vain.
        return stop
    request = find_node_stop(snapshot.node_name, snapshot) if component.name in (ROUTER, RELAY) else None
    if request is None or len(snapshot.router_layout.nodes) < 2:
        return None
    stops = has_successor(snapshot) if snapshot.cluster_synced else component.state not in RUNNING
    return Cause(Reason.OPERATOR, request.reason) if stops else None


def choose_stop_grace_s(component: ComponentView, snapshot: Snapshot) -> float:
    """Return how long a component may take to stop.

    A router finishes its requests after SIGTERM, and accepts no new ones. So it gets time only if others do.
    """
    usual_s = component.spec.stop_grace_s
    is_planned = component.stop_cause is not None and not component.stop_cause.is_problem
    if (
        component.name != get_entrance(snapshot)
        or not is_planned
        or not list_other_serving_routers(snapshot.node_name, snapshot)
    ):
        return usual_s
    drain = find_node_stop(snapshot.node_name, snapshot)
    if drain is not None and drain.drain_s:
        # At the limit the ranks stop, and a relay then moves their streams.
        return drain.drain_s + FINISH_REQUESTS_S * component.spec.is_relay
    rollout = snapshot.operator_requests.get(ROUTER) if snapshot.revisions.is_outdated(ROUTER) else None
    return FINISH_REQUESTS_S if rollout is None else max(usual_s, rollout.drain_s)


def leads_remedies(snapshot: Snapshot) -> bool:
    """Whether this node may restart groups and the cache because requests through its router fail.

    That takes a failure of all routers, and only the first one that is tested decides.
    """
    own = snapshot.node_name
    present = list_present_routers(snapshot).items()
    tested = (node for node, found in present if node == own or is_ready(found) or found.ladder.step is not None)
    return next(tested, own) == own and set(list_serving_routers(snapshot)) <= {own}

"""Decide what a router may do while others can answer in its place. Each node decides for its own router."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration, OperatorRequest
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.layout import KEEPALIVED, RELAY, ROUTER, RouterLayout
from yrnode.model.lifecycle import RUNNING, ComponentState
from yrnode.policy.cluster.operator_requests import is_component_paused

FINISH_REQUESTS_S = 60.0
"""How long a router may finish its requests after a planned stop that sets no time."""


def list_present_routers(facts: Facts) -> dict[str, NodeRegistration]:
    """Return what the routers' nodes have last published, in the order of the cluster file."""
    nodes = facts.cluster.nodes
    return {node: nodes[node] for node in facts.router_layout.nodes if node in nodes}


def list_serving_routers(facts: Facts) -> list[str]:
    """Return the nodes whose router has enough groups, and has not failed its test."""
    routed = {node: found.health.routed_groups for node, found in list_present_routers(facts).items()}
    return [node for node, groups in routed.items() if groups and _are_enough(groups, facts.router_layout)]


def _are_enough(routed: tuple[str, ...], layout: RouterLayout) -> bool:
    if set(routed) <= set(layout.groups):
        return layout.can_answer_with(routed)
    # During a rollout, another router may have other groups, whose roles are not known here.
    return len(routed) >= (2 if layout.decode else 1)


def list_other_serving_routers(node: str, facts: Facts) -> list[str]:
    """Return the nodes whose routers can serve in place of this node's router."""
    others = (other for other in list_serving_routers(facts) if other != node)
    return [other for other in others if is_ready(facts.cluster.nodes[other])]


def is_ready(registration: NodeRegistration) -> bool:
    """Whether the node's router is ready, and so is keepalived, if it has one."""
    reported = registration.health.revisions.components
    parts = (reported[name] for name in (ROUTER, KEEPALIVED) if name in reported)
    return ROUTER in reported and all(part.state is ComponentState.READY for part in parts)


def should_run(registration: NodeRegistration) -> bool:
    """Whether the node has not reported that its router is stopped on purpose."""
    reported = registration.health.revisions.components.get(ROUTER)
    return reported is None or reported.should_run


def find_node_stop(node: str, facts: Facts) -> OperatorRequest | None:
    """Return the request by which the node is stopped, or is being drained."""
    request = facts.operator_requests.get(node)
    return request if request is not None and request.stops_target else None


def has_successor(facts: Facts) -> bool:
    """Whether a router that is at least as good as this node's runs on a node that stays."""
    own = facts.node_name
    serving = list_serving_routers(facts)
    return any(
        node != own and is_ready(found) and (node in serving or own not in serving)
        for node, found in list_present_routers(facts).items()
        if find_node_stop(node, facts) is None
    )


def get_entrance(facts: Facts) -> str:
    """Return the component that has the connections of clients."""
    return RELAY if RELAY in facts.components else ROUTER


def list_parts(facts: Facts) -> list[ComponentView]:
    """Return this node's router and its relay, as far as it has them."""
    return [facts.components[name] for name in (ROUTER, RELAY) if name in facts.components]


def has_relay(facts: Facts) -> bool:
    return any(part.spec.is_relay for part in list_parts(facts))


def may_restart_unnoticed(facts: Facts) -> bool:
    """Whether a relay would hold the requests during a restart of the router, and no operator has other plans."""
    return RELAY in facts.components and all(
        part.state is ComponentState.READY and part.should_run and not is_component_paused(part, facts)
        for part in list_parts(facts)
    )


def find_stop_with_node(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the router or the relay must stop together with its node, or None.

    The router of a node that is drained or stopped runs only while no other one can take its requests.
    """
    if component.name == RELAY and (stop := facts.components[ROUTER].stop_request):
        # Its clients would wait in vain.
        return stop
    request = find_node_stop(facts.node_name, facts) if component.name in (ROUTER, RELAY) else None
    if request is None or len(facts.router_layout.nodes) < 2:
        return None
    stops = has_successor(facts) if facts.cluster_synced else component.state not in RUNNING
    return Cause(Reason.OPERATOR, request.reason) if stops else None


def choose_stop_grace_s(component: ComponentView, facts: Facts) -> float:
    """Return how long a component may take to stop.

    A router finishes its requests after SIGTERM, and accepts no new ones. So it gets time only if others do.
    """
    usual_s = component.spec.stop_grace_s
    is_planned = component.stop_cause is not None and not component.stop_cause.is_problem
    if (
        component.name != get_entrance(facts)
        or not is_planned
        or not list_other_serving_routers(facts.node_name, facts)
    ):
        return usual_s
    drain = find_node_stop(facts.node_name, facts)
    if drain is not None and drain.drain_s:
        # At the limit the ranks stop, and a relay then moves their streams.
        return drain.drain_s + FINISH_REQUESTS_S * component.spec.is_relay
    rollout = facts.operator_requests.get(ROUTER) if facts.revisions.is_outdated(ROUTER) else None
    return FINISH_REQUESTS_S if rollout is None else max(usual_s, rollout.drain_s)


def leads_escalation(facts: Facts) -> bool:
    """Whether this node may restart groups and the cache because requests through its router fail.

    That takes a failure of all routers, and only the first one that is tested decides.
    """
    own = facts.node_name
    present = list_present_routers(facts).items()
    tested = (node for node, found in present if node == own or is_ready(found) or found.ladder.step is not None)
    return next(tested, own) == own and set(list_serving_routers(facts)) <= {own}

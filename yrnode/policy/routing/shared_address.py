"""Decide whether this node's router serves, and whether the node may hold `router.address`."""

from __future__ import annotations

from yrnode.model.facts import Connection, Facts
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.policy.components.routers import get_entrance, list_other_serving_routers

NAME_CHECK = "name"


def find_router_problem(facts: Facts) -> str:
    """Return why clients must not use this node's router, whatever its backends are."""
    router = facts.components.get(get_entrance(facts))
    name = facts.node_checks.get(NAME_CHECK)
    if router is None:
        return f"node {facts.node_name} runs no router"
    if name is not None and name.failing:
        return f"another machine holds the name {facts.node_name}"
    if router.exit_cause is not None:
        return f"the {router.name} has exited"
    return "" if router.state in PAST_STARTUP else f"the {router.name} is {router.state.value}"


def find_unserved_reason(routed: tuple[str, ...] | None, facts: Facts) -> str:
    """Return why this node's router does not serve. `routed`: see `NodeHealth.routed_groups`."""
    if problem := find_router_problem(facts):
        return problem
    if routed is None:
        return "the backends of the router have not been read yet"
    can_serve = routed and facts.router_layout.can_answer_with(routed)
    return "" if can_serve else "the router is missing backends, or fails its checks"


def may_be_cut_off(facts: Facts) -> bool:
    """Whether no other node answers. This one still takes the address, because it may be the last one that runs."""
    if probed := _list_probed_nodes(facts):
        return probed <= _list_silent_nodes(facts) and not has_outlived_replicas(facts)
    if facts.cluster_synced:
        return facts.cluster.nodes.keys() <= {facts.node_name}
    return set(facts.router_connections.values()) == {Connection.NO_ANSWER}


def has_outlived_replicas(facts: Facts) -> bool:
    """Whether all other nodes of the replicas are silent, and etcd shows that the fault is theirs.

    Their leases have expired, while this node and a further one have kept theirs.
    """
    probed = _list_probed_nodes(facts)
    present = facts.cluster.nodes.keys() - {facts.node_name}
    are_lost = bool(probed) and probed <= _list_silent_nodes(facts) - present
    return facts.cluster_synced and are_lost and bool(present)


def _list_probed_nodes(facts: Facts) -> set[str]:
    layouts = (facts.group_layouts[name] for name in facts.router_layout.replicas)
    return {node for layout in layouts for node in layout.nodes} - {facts.node_name}


def _list_silent_nodes(facts: Facts) -> set[str]:
    return {failure.node for failure in facts.replica_failures if failure.connection is Connection.NO_ANSWER}


def may_hold_address(routed: tuple[str, ...] | None, facts: Facts) -> bool | None:
    """Whether this node may hold the address, or None if nothing changes.

    While no router serves, one keeps the address, so that clients get errors at once.
    """
    if find_router_problem(facts):
        return False
    if routed is None:
        return None
    return not find_unserved_reason(routed, facts) or not list_other_serving_routers(facts.node_name, facts)

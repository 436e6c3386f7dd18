"""Decide whether this node's router serves, and whether the node may hold `router.address`."""

from __future__ import annotations

from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.snapshot import Connection, Snapshot
from yrnode.policy.components.routers import get_entrance, list_other_serving_routers

NAME_CHECK = "name"


def find_router_problem(snapshot: Snapshot) -> str:
    """Return why clients must not use this node's router, whatever its backends are."""
    router = snapshot.components.get(get_entrance(snapshot))
    name = snapshot.node_checks.get(NAME_CHECK)
    if router is None:
        return f"node {snapshot.node_name} runs no router"
    if name is not None and name.failing:
        return f"another machine holds the name {snapshot.node_name}"
    if router.exit_cause is not None:
        return f"the {router.name} has exited"
    return "" if router.state in PAST_STARTUP else f"the {router.name} is {router.state.value}"


def find_unserved_reason(routed: tuple[str, ...] | None, snapshot: Snapshot) -> str:
    """Return why this node's router does not serve. `routed`: see `NodeHealth.routed_groups`."""
    if problem := find_router_problem(snapshot):
        return problem
    if routed is None:
        return "the backends of the router have not been read yet"
    can_serve = routed and snapshot.router_layout.can_answer_with(routed)
    return "" if can_serve else "the router is missing backends, or fails its checks"


def may_be_cut_off(snapshot: Snapshot) -> bool:
    """Whether no other node answers. This one still takes the address, because it may be the last one that runs."""
    if probed := _list_probed_nodes(snapshot):
        return probed <= _list_silent_nodes(snapshot) and not has_outlived_replicas(snapshot)
    if snapshot.cluster_synced:
        return snapshot.cluster.nodes.keys() <= {snapshot.node_name}
    return set(snapshot.router_connections.values()) == {Connection.NO_ANSWER}


def has_outlived_replicas(snapshot: Snapshot) -> bool:
    """Whether all other nodes of the replicas are silent, and etcd shows that the fault is theirs.

    Their leases have expired, while this node and a further one have kept theirs.
    """
    probed = _list_probed_nodes(snapshot)
    present = snapshot.cluster.nodes.keys() - {snapshot.node_name}
    are_lost = bool(probed) and probed <= _list_silent_nodes(snapshot) - present
    return snapshot.cluster_synced and are_lost and bool(present)


def _list_probed_nodes(snapshot: Snapshot) -> set[str]:
    layouts = (snapshot.group_layouts[name] for name in snapshot.router_layout.replicas)
    return {node for layout in layouts for node in layout.nodes} - {snapshot.node_name}


def _list_silent_nodes(snapshot: Snapshot) -> set[str]:
    return {failure.node for failure in snapshot.replica_failures if failure.connection is Connection.NO_ANSWER}


def may_hold_address(routed: tuple[str, ...] | None, snapshot: Snapshot) -> bool | None:
    """Whether this node may hold the address, or None if nothing changes.

    While no router serves, one keeps the address, so that clients get errors at once.
    """
    if find_router_problem(snapshot):
        return False
    if routed is None:
        return None
    return not find_unserved_reason(routed, snapshot) or not list_other_serving_routers(snapshot.node_name, snapshot)

"""Find out whether the virtual IP has no holder or several. Every node does so from the facts that all publish."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import NodeHealth, Problem
from yrnode.model.layout import KEEPALIVED
from yrnode.model.lifecycle import PAST_STARTUP, ComponentState
from yrnode.model.message import Message
from yrnode.model.revision import name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import shorten_names
from yrnode.policy.components import routers

SETTLE_S = 30.0
"""A failover ends within this time, and both nodes have published its result."""
_STARTED = PAST_STARTUP | {ComponentState.BACKOFF, ComponentState.FAILED}


def update_fault_time(snapshot: Snapshot) -> float | None:
    """Return the next value of `address_fault_since`."""
    if _find_fault(snapshot) is None:
        return None
    return snapshot.now if snapshot.address_fault_since is None else snapshot.address_fault_since


def find_address_problem(snapshot: Snapshot) -> Problem | None:
    """Return the problem of a virtual IP whose number of holders has been wrong for longer than a failover takes."""
    since = snapshot.address_fault_since
    if since is None or snapshot.now - since < SETTLE_S:
        return None
    cause = _find_fault(snapshot)
    return Problem(cause, snapshot.to_node_time(since)) if cause else None


def _find_fault(snapshot: Snapshot) -> Cause | None:
    address = snapshot.router_layout.address
    # While etcd rejects writes, it keeps the holders that the nodes have published before.
    if not address or not (snapshot.etcd_available and snapshot.cluster_synced) or snapshot.shown_rejection:
        return None
    holders = _group_holders(snapshot)
    for held, nodes in holders.items():
        if len(nodes) > 1:
            message = Message(
                "each of these {} nodes holds the virtual IP {}", "这 {} 个节点同时持有虚拟 IP {}", len(nodes), held
            )
            return Cause(
                Reason.VIRTUAL_IP,
                message,
                Message("connections may be reset", "连接可能被重置"),
                KEEPALIVED,
                shorten_names(nodes),
            )
    # A router's node that does not report may hold the address, unless it is powered off.
    unknown = set(snapshot.router_layout.nodes) - snapshot.cluster.nodes.keys() - snapshot.cluster.fences.keys()
    if holders or unknown or not (candidates := _list_candidates(snapshot)):
        return None
    message = Message(
        "no node holds the virtual IP {}, although a router serves",
        "路由正在提供服务，但没有节点持有虚拟 IP {}",
        address,
    )
    return Cause(
        Reason.VIRTUAL_IP,
        message,
        Message("clients cannot connect to it", "客户端无法连接该地址"),
        KEEPALIVED,
        shorten_names(candidates),
    )


def _group_holders(snapshot: Snapshot) -> dict[str, list[str]]:
    """Return the holders by address. While a rollout changes it, the old and the new one have a holder each."""
    pairs = []
    for node, found in sorted(snapshot.cluster.nodes.items()):
        is_holder = snapshot.holds_router_address if node == snapshot.node_name else found.health.holds_router_address
        if is_holder:
            pairs.append((_name_address(found.health, snapshot), node))
    return group_pairs(pairs)


def _name_address(health: NodeHealth, snapshot: Snapshot) -> str:
    """Return the address of a node's keepalived, or the name of its revision if this node has not loaded that."""
    reported = health.revisions.components.get(KEEPALIVED)
    if reported is None:
        return snapshot.router_layout.address
    layout = snapshot.revisions.get_router_layout(reported.rollout.revision)
    return layout.address if layout else f"of {name_revision(reported.rollout.revision)}"


def _list_candidates(snapshot: Snapshot) -> list[str]:
    """Return the nodes that should take the address: the router serves, and keepalived is meant to run."""
    candidates = []
    for node in routers.list_serving_routers(snapshot):
        found = snapshot.cluster.nodes[node]
        keepalived = found.health.revisions.components.get(KEEPALIVED)
        is_leaving = found.health.shutting_down or routers.find_node_stop(node, snapshot) is not None
        is_started = keepalived is not None and keepalived.should_run and keepalived.state in _STARTED
        if is_started and routers.should_run(found) and not is_leaving:
            candidates.append(node)
    return candidates

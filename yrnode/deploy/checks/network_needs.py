"""List the connections that a cluster needs between its hosts, and choose those to test. Pure.

The ports of each node come from `list_node_ports`. This module adds which nodes connect to them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.ports import COORDINATOR, PortUsage, list_node_ports
from yrnode.deploy.agent.packets import VRRP
from yrnode.model.grouping import group_pairs

SOURCES_PER_PORT = 8
"""The number of nodes from which a port is tested. A test of all pairs would grow with the square of the nodes."""
SAMPLE_PORT = 47113
"""An arbitrary port that is tested in place of those that vLLM and Mooncake choose at each start."""


@dataclass(frozen=True)
class PortNeed:
    """Ports of the node `target` that the nodes `sources` use. If `is_required`, the cluster fails without them."""

    target: str
    ports: Sequence[int]
    purpose: str
    sources: tuple[str, ...]
    is_required: bool


@dataclass(frozen=True)
class NeededConnection:
    source: str
    target: str
    port: int
    purpose: str
    is_required: bool


def list_port_needs(cluster: Cluster, *, has_coordinator: bool = False) -> Iterator[PortNeed]:
    """`has_coordinator` depends on the release of the datasystem, which the cluster file does not show."""
    for node in cluster.nodes:
        for usage in list_node_ports(cluster, node):
            if usage.what == COORDINATOR and not has_coordinator:
                continue
            ports = range(usage.first, usage.last + 1)
            for sources, is_required in _list_clients(cluster, node, usage):
                yield PortNeed(node, ports, usage.what, sources, is_required)
        for name, group in layout.list_node_groups(cluster, node).items():
            sources = (*layout.list_group_nodes(group), *_list_partner_nodes(cluster, name))
            yield PortNeed(node, [SAMPLE_PORT], "a sample of the ports that vLLM chooses", sources, is_required=False)
    if cluster.router and cluster.router.address:
        yield from _list_vrrp_needs(cluster.router.all_nodes)


def _list_clients(cluster: Cluster, node: str, usage: PortUsage) -> Iterator[tuple[tuple[str, ...], bool]]:
    """List the nodes that connect to the ports, and whether the cluster fails if they cannot."""
    router = cluster.router
    match usage.path:
        case _ if usage.hccl:
            # HCCL may need only some of its ports.
            yield layout.list_group_nodes(cluster.groups[usage.group]), False
        case ("etcd", "client_port") | ("datasystem", "port" | "coordinator_port"):
            yield tuple(cluster.nodes), True
        case ("etcd", "peer_port"):
            yield layout.list_etcd_nodes(cluster), True
        case ("groups", str(name), *_, "rpc_port" | "master-port"):
            yield layout.list_group_nodes(cluster.groups[name]), True
        case ("groups", str(name), *_, "kv_port"):
            # Which side connects depends on the connector.
            yield _list_partner_nodes(cluster, name), False
        case ("groups", str(name), *_, "port") if _serves_at_node_address(cluster, name, node):
            if router and name in layout.list_router_groups(cluster):
                yield router.all_nodes, True
            yield _list_partner_nodes(cluster, name), False
        case ("router", *_) if router and router.kind == "layerwise-proxy" and usage.first == router.own_port:
            yield _list_nodes_of(cluster, router.decode_groups), True
        case (*_, "api", "peer_port"):
            yield tuple(cluster.nodes), False
        case ("notify", "port"):
            yield tuple(cluster.senders), False


def _serves_at_node_address(cluster: Cluster, name: str, node: str) -> bool:
    servers = layout.list_group_servers(name, cluster.groups[name], node)
    return all(layout.get_server_address(cluster, server) == cluster.nodes[node].address for server in servers)


def _list_partner_nodes(cluster: Cluster, name: str) -> tuple[str, ...]:
    """List the decode nodes for a prefill group, and the reverse."""
    router = cluster.router
    if router and name in router.prefill_groups:
        return _list_nodes_of(cluster, router.decode_groups)
    if router and name in router.decode_groups:
        return _list_nodes_of(cluster, router.prefill_groups)
    peer = cluster.groups[name].peer
    return _list_nodes_of(cluster, [peer] if peer else [])


def _list_nodes_of(cluster: Cluster, groups: Iterable[str]) -> tuple[str, ...]:
    return tuple(node for name in groups for node in layout.list_group_nodes(cluster.groups[name]))


def _list_vrrp_needs(routers: Sequence[str]) -> Iterator[PortNeed]:
    """Yield a VRRP test between each router's node and the next one.

    Each pair has one direction, because a stateful firewall would accept the other one as a reply.
    """
    for index, target in enumerate(routers):
        if index > 0 or len(routers) > 2:
            # A firewall may accept only real advertisements, so the result is not certain.
            yield PortNeed(target, [VRRP], "failover of router.address", (routers[index - 1],), is_required=False)


def choose_connections(
    cluster: Cluster, nodes: Collection[str], *, has_coordinator: bool = False
) -> list[NeededConnection]:
    """Choose the connections to test between `nodes`. They cover each port, and each client for each purpose."""
    addresses = {name: cluster.nodes[name].address for name in nodes}
    tested = {name for name, address in addresses.items() if not layout.is_loopback(address)}
    needs = [need for need in list_port_needs(cluster, has_coordinator=has_coordinator) if need.target in tested]
    chosen: dict[tuple[str, str, int], NeededConnection] = {}
    for (_, sources), alike in group_pairs(((need.purpose, need.sources), need) for need in needs).items():
        clients = [name for name in dict.fromkeys(sources) if name in tested]
        for index, need in enumerate(alike):
            for source in _sample_clients(clients, index, len(alike)):
                for port in need.ports if source != need.target else ():
                    key = (source, need.target, port)
                    if need.is_required or key not in chosen:
                        chosen[key] = NeededConnection(*key, need.purpose, need.is_required)
    return list(chosen.values())


def _sample_clients(clients: Sequence[str], index: int, targets: int) -> list[str]:
    """Choose the nodes that test the target number `index`, out of `targets` alike ones.

    Each client gets at least two targets, because one may be its own node.
    """
    count = min(len(clients), max(SOURCES_PER_PORT, math.ceil(2 * len(clients) / targets)))
    return [clients[(index * count + offset) % len(clients)] for offset in range(count)]


def select_needed(
    cluster: Cluster, connections: Iterable[NeededConnection], *, has_coordinator: bool = False
) -> set[NeededConnection]:
    """Return those of the connections that `cluster` uses too. A required one counts only if it requires it too."""
    listed = list_port_needs(cluster, has_coordinator=has_coordinator)
    needs = group_pairs(((need.target, port), need) for need in listed for port in need.ports)
    return {
        connection
        for connection in connections
        for need in needs.get((connection.target, connection.port), ())
        if connection.source in need.sources and (need.is_required or not connection.is_required)
    }

"""Probe the ports of nodes that do not report through etcd, since that alone does not prove that they are down."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.layout import Server, get_server_address, get_server_socket, list_group_servers, list_node_groups
from yrnode.model.check_result import CheckStatus
from yrnode.model.facts import Connection
from yrnode.node.state import NodeState
from yrnode.programs.base.checks.http import classify_request_error
from yrnode.util.timing import run_with_timeout

PERIOD_S = 2.0
TIMEOUT_S = 2.0
MAX_OTHER_NODES = 3


def list_group_ports(cluster: Cluster, node: str) -> Mapping[str, list[int]]:
    """Return the ports of a node's servers, by group.

    For one without a port at the node's address, that of its worker.
    """
    groups = list_node_groups(cluster, node).items()
    ports = {name: [get_open_port(cluster, s) for s in list_group_servers(name, g, node)] for name, g in groups}
    # Ray runs a part of a rank without a server.
    return {name: found or [cluster.datasystem.port] for name, found in ports.items()}


def get_open_port(cluster: Cluster, server: Server) -> int:
    is_elsewhere = get_server_address(cluster, server) != cluster.nodes[server.node].address
    if server.port is None or is_elsewhere or get_server_socket(cluster, server):
        return cluster.datasystem.port
    return server.port


def _list_other_ports(cluster: Cluster, node: str) -> set[int]:
    """Return the ports to probe on a node without ranks.

    Its components may outlive its daemon, and a firewall may drop the unused ports.
    """
    ports = {cluster.etcd.client_port}
    if cluster.datasystem.enabled:
        ports.add(cluster.datasystem.port)
    if cluster.router and node in cluster.router.all_nodes:
        ports.add(cluster.router.port)
    return ports


class NodeProber:
    """The two public methods run as separate tasks, so that a probe without an answer does not delay the other."""

    def __init__(self, node_state: NodeState, get_cluster: Callable[[], Cluster]) -> None:
        self._state = node_state
        self._get_cluster = get_cluster
        self._router_answered_at = time.monotonic()

    def is_needed(self) -> bool:
        """Whether a node does not report, or a result of an earlier probe is left."""
        state = self._state
        has_results = state.router_connections or state.routers_lost_at is not None
        return bool(state.absent_nodes or not state.cluster_synced or has_results)

    async def probe_absent_nodes(self) -> None:
        cluster = self._get_cluster()
        probes = [self._probe_node(node, cluster) for node in self._state.absent_nodes if node in cluster.nodes]
        await asyncio.gather(*probes, self._probe_routers(cluster))

    async def _probe_routers(self, cluster: Cluster) -> None:
        """Record whether a router answers while its node does not report. That node may also have been etcd's."""
        router = cluster.router
        if router is None or not self._state.may_use_address:
            self._state.router_connections = {}
            return
        others = (node for node in router.all_nodes if node != self._state.node_name)
        nodes = [node for node in others if node in self._state.absent_nodes or not self._state.cluster_synced]
        connections = await asyncio.gather(*(probe_port(cluster.nodes[node].address, router.port) for node in nodes))
        self._state.router_connections = dict(zip(nodes, connections, strict=True))

    async def _probe_node(self, node: str, cluster: Cluster) -> None:
        """Record whether the node answers, and which of its groups are unreachable."""
        started_at = time.monotonic()
        groups = list_group_ports(cluster, node)
        ports = {port for own in groups.values() for port in own} or _list_other_ports(cluster, node)
        connections = await asyncio.gather(*(probe_port(cluster.nodes[node].address, port) for port in ports))
        results = dict(zip(ports, connections, strict=True))
        best = min(connections, key=list(Connection).index)
        # While other ports answer, a missing answer is only a lost packet.
        failure = Connection.NO_ANSWER if best is Connection.NO_ANSWER else Connection.REFUSED
        unreachable = frozenset(
            group for group, own in groups.items() if all(results[port] is failure for port in own)
        )
        if failure is Connection.REFUSED and not cluster.datasystem.enabled:
            # The closed port of a worker that never ran proves nothing about a headless server.
            unreachable -= {group for group, own in groups.items() if cluster.datasystem.port in own}
        self._state.record_probe(node, best, unreachable, started_at)
        self._state.wake.set()

    async def probe_other_nodes(self) -> None:
        """Find out without etcd whether the routers are lost, or this node is cut off."""
        state = self._state
        routers = state.router_layout.nodes
        connections = {state.router_connections.get(node) for node in routers}
        if Connection.ACCEPTED in connections:
            self._router_answered_at = time.monotonic()
        if state.cluster_synced or connections != {Connection.NO_ANSWER}:
            state.routers_lost_at = None
            return
        cluster = self._get_cluster()
        others = [node.address for name, node in cluster.nodes.items() if name not in (state.node_name, *routers)]
        # A machine also answers at a closed port.
        probes = (probe_port(address, cluster.etcd.client_port) for address in others[:MAX_OTHER_NODES])
        has_answer = {Connection.ACCEPTED, Connection.REFUSED} & set(await asyncio.gather(*probes))
        state.routers_lost_at = max(self._router_answered_at, state.synced_at) if has_answer else None


async def probe_port(host: str, port: int) -> Connection:
    try:
        _, writer = await run_with_timeout(asyncio.open_connection(host, port), TIMEOUT_S)
    except asyncio.TimeoutError:
        return Connection.NO_ANSWER
    except ConnectionRefusedError:
        return Connection.REFUSED
    except OSError as e:
        is_local = classify_request_error(e, "").status is CheckStatus.UNKNOWN
        return Connection.UNKNOWN if is_local else Connection.NO_ANSWER
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return Connection.ACCEPTED

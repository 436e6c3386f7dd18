"""Check the flags of the ranks' API servers: where they listen, and whether they have metrics."""

from __future__ import annotations

import os
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

from yrnode.config import layout
from yrnode.config.arguments import merge_node_args, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.layout import Server
from yrnode.config.paths import MAX_SOCKET_PATH_BYTES
from yrnode.config.peers import list_peers
from yrnode.model.derived import derive_once
from yrnode.programs.base.preflight.directories import check_socket_path
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.spec.decode_ranks import list_prefill_groups

_ENGINE_SOCKET = "00000000-0000-0000-0000-000000000000"
ADDRESS = "listen address"
METRICS = "metrics of ranks"


def check_socket_dirs(context: PreflightContext) -> list[Finding]:
    found = []
    for rank in context.select_specs("rank"):
        longest = max(rank.created_dirs, key=lambda directory: len(os.fsencode(directory)))
        found += check_socket_path(context, f"sockets of {rank.name}", longest / _ENGINE_SOCKET)
    return found


def check_listen_addresses(context: PreflightContext) -> list[Finding]:
    """Check the addresses of the servers, also on other nodes, because this one may have to reach them."""
    cluster = context.host.cluster
    node = context.host.node
    servers = [s for name in cluster.nodes for s in layout.list_node_servers(cluster, name) if s.port is not None]
    problems = [_find_excluded_client(cluster, server) for server in servers]
    problems += _find_socket_problems(cluster, [server for server in servers if server.node == node])
    return [Finding.start_blocker(ADDRESS, problem) for problem in dict.fromkeys(problems) if problem]


def check_metrics(context: PreflightContext) -> list[Finding]:
    host = context.host
    names = dict.fromkeys(server.group for server in layout.list_node_servers(host.cluster, host.node))
    flags = {name: parse_flags(merge_node_args(host.cluster.groups[name], host.node)) for name in names}
    cost = (
        "test requests are the only evidence that its engines work, and a queue that takes longer than "
        "checks.rank.progress.stall_timeout is restarted as a hang"
    )
    return [
        Finding.warning(METRICS, f"group {name} has disable-log-stats: {cost}", advice="remove it from the args")
        for name in names
        if flags[name].get("disable-log-stats")
    ]


def _find_excluded_client(cluster: Cluster, server: Server) -> str:
    """Return why a server that only its own node can reach cannot work in this cluster, or an empty string."""
    socket = layout.get_server_socket(cluster, server)
    address = layout.get_server_address(cluster, server)
    is_loopback = address != cluster.nodes[server.node].address and ip_address(address).is_loopback
    if socket is None and not is_loopback:
        return ""
    flag, place = ("uds", "a Unix socket") if socket else ("host", address)
    router = cluster.router
    reason = ""
    if router and socket and router.kind != "command" and server.group in layout.list_router_groups(cluster):
        reason = f"its router ({router.kind}) needs a TCP port"
    elif other := next((node for node in _list_client_nodes(cluster, server.group) if node != server.node), None):
        reason = f"node {other} has to send it requests"
    problem = f"group {server.group} listens on {place} on node {server.node}, but {reason}"
    return f"{problem}; remove {flag} from groups.{server.group}.args" if reason else ""


@derive_once
def _list_client_nodes(cluster: Cluster, group: str) -> list[str]:
    """Return the nodes that send requests to the servers of the group, sorted."""
    decode_groups = [name for name in list_peers(cluster, group) if group in list_prefill_groups(cluster, name)]
    nodes = {node for name in (group, *decode_groups) for node in layout.list_group_nodes(cluster.groups[name])}
    if cluster.router is not None and group in layout.list_router_groups(cluster):
        nodes.update(cluster.router.all_nodes)
    return sorted(nodes)


def _find_socket_problems(cluster: Cluster, servers: list[Server]) -> Iterator[str]:
    owners: dict[Path, str] = {}
    for server in servers:
        if (socket := layout.get_server_socket(cluster, server)) is None:
            continue
        key = f"groups.{server.group}.args.uds"
        working_dir = layout.get_node_directories(cluster, server.node).get_working_dir(server.name)
        if (owner := owners.setdefault(socket, server.name)) != server.name:
            advice = "use a name without a directory, which each rank creates in its own working directory"
            yield f"{key}: {owner} and {server.name} would both listen on {socket}; {advice}"
        elif len(os.fsencode(socket)) > MAX_SOCKET_PATH_BYTES:
            yield f"{key}: {socket} is too long for a socket; use a path of at most {MAX_SOCKET_PATH_BYTES} bytes"
        elif socket.parent != working_dir and not os.path.isdir(socket.parent):
            yield f"{key}: the directory {socket.parent} does not exist; create it"
        elif os.path.exists(socket) and not socket.is_socket():
            yield f"{key}: {socket} exists and is not a socket; use a different path"

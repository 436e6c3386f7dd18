"""Decide whether a command runs in this process, or is forwarded: to a node over ssh, or into this host's container.

`yrnode --help` and `probe` must start quickly, so most modules are imported only when needed.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
from typing import TYPE_CHECKING

from yrnode.config.paths import COMMAND_SCRIPT, DEFAULT_FILE, find_file
from yrnode.model.errors import CommandFailed, UsageError

if TYPE_CHECKING:
    from yrnode.config.cluster import Cluster
    from yrnode.config.load import ClusterFile

LOCAL_COMMANDS = ("run", "demo", "init", "deploy", "files", "check", "certs", "render", "import", "backup", "restore")
"""The commands that run on any machine. All others need a node."""
HOST_COMMAND = "/usr/bin/yrnode"
_API_COMMANDS = ("status", "incidents", "availability", "starts", "events", "cache", "probe")
"""The commands that need only the HTTP API, which `api.listen` may offer to other machines."""
_CONNECT_TIMEOUT_S = 5.0


def find_remote_cluster(args: argparse.Namespace) -> ClusterFile | None:
    """Return the cluster file if the command must run on one of its nodes, over ssh. Raises UsageError."""
    return find_cluster_elsewhere(args) if _needs_node(args) else None


def find_cluster_elsewhere(args: argparse.Namespace) -> ClusterFile | None:
    """Return the cluster file if the command can reach its nodes only over ssh. Raises UsageError."""
    if os.environ.get("YRNODE_NODE"):
        return None
    # A container's health check is never about another machine.
    if args.verb == "probe" and not args.node:
        return None
    from yrnode.cli.client import has_run_here, locate_by_valid_file

    path = _choose_file(args)
    if locate_by_valid_file(path, args.node):
        return None
    from yrnode.config.load import read_cluster_file
    from yrnode.config.local_node import list_local_nodes

    try:
        file = read_cluster_file(path)
    except UsageError:
        if args.node and _has_only_other_hosts(path) and not has_run_here(path, args.node):
            raise
        # The command reports the error, or finds its daemon without the file.
        return None
    if list_local_nodes(file.cluster) or (args.node and args.node not in file.cluster.nodes):
        return None
    # A node may lack its address: its network may be down, or the file may have been edited.
    return None if has_run_here(path, args.node) or _works_without_ssh(args, file.cluster) else file


def belongs_in_container(args: argparse.Namespace) -> bool:
    """Whether the command must be passed on to this host's container."""
    return _needs_node(args) and is_node_in_container(args)


def is_node_in_container(args: argparse.Namespace) -> bool:
    """Whether this is a second yrnode, such as one from pip, on a host whose node is in a container."""
    if os.path.realpath(HOST_COMMAND) != os.path.realpath(COMMAND_SCRIPT):
        return False
    from yrnode.cli.client import has_run_here

    path = find_file(args.config)
    # Another file may be that of a demo, or of another cluster.
    return os.path.abspath(path) == DEFAULT_FILE or not (has_run_here(path, args.node) or _has_only_other_hosts(path))


def _needs_node(args: argparse.Namespace) -> bool:
    return args.verb not in LOCAL_COMMANDS and not getattr(args, "trial", False)


def _choose_file(args: argparse.Namespace) -> str:
    """Return the path of the cluster file. `apply FILE` needs no `--config`, like `deploy FILE`."""
    path = find_file(args.config)
    if args.verb == "apply" and args.file and path == DEFAULT_FILE and not os.path.exists(path):
        return str(args.file)
    return path


def _has_only_other_hosts(path: str) -> bool:
    """Return whether none of the file's nodes has an address of this machine. The file may be invalid."""
    from yrnode.config.load import parse_leniently
    from yrnode.config.local_node import find_interface, list_interfaces

    match parse_leniently(path):
        case {"nodes": dict(nodes)}:
            own = list_interfaces()
            addresses = [node.get("address") if isinstance(node, dict) else node for node in nodes.values()]
            return not any(find_interface(str(address), own) for address in addresses)
    return False


def _works_without_ssh(args: argparse.Namespace, cluster: Cluster) -> bool:
    """Whether the command needs only a port of the named node, and that port is reachable from here."""
    from yrnode.cli.client import DaemonClient, locate_daemon
    from yrnode.config import layout
    from yrnode.programs.base.spec.environment import find_program

    node = getattr(args, "writer", None) or args.node
    if node not in cluster.nodes:
        return False
    if args.verb == "kv-check":
        has_sdk = bool(shutil.which(find_program(cluster.bin.dscli, os.environ)[0]))
        return has_sdk and _is_reachable(f"//{layout.get_worker_address(cluster, node)}")
    is_env_here = all(source in cluster.env_scripts and os.path.exists(str(source)) for source in cluster.env_from)
    if args.verb == "verify" and not args.all and is_env_here:
        servers = [server for server in layout.list_node_servers(cluster, node) if server.port]
        return _is_reachable(
            layout.get_server_url(cluster, servers[0]) if servers else layout.get_router_url(cluster)
        )
    if args.verb in _API_COMMANDS:
        with contextlib.suppress(CommandFailed):
            location = locate_daemon(args)
            # A control socket here is that of another cluster, whose names may be the same.
            if not os.path.exists(location.socket):
                DaemonClient(location, _CONNECT_TIMEOUT_S).get("/livez")
                return True
    return False


def _is_reachable(url: str) -> bool:
    import socket
    from urllib.parse import urlsplit

    parts = urlsplit(url)
    if not parts.port:
        return False
    with contextlib.suppress(OSError), socket.create_connection((parts.hostname, parts.port), _CONNECT_TIMEOUT_S):
        return True
    return False

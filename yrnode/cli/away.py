"""Decide whether a command runs on this machine, or on a node because this machine is none."""

from __future__ import annotations

import argparse
import os
import shutil
from typing import TYPE_CHECKING

from yrnode.model.errors import CommandFailed, UsageError

if TYPE_CHECKING:
    from yrnode.config.load import ClusterFile

LOCAL_COMMANDS = ("run", "demo", "init", "deploy", "files", "check", "certs", "render", "import")
"""All others need a node."""
_API_COMMANDS = ("status", "incidents", "availability", "starts", "events", "cache", "probe")
"""They need only the HTTP API, which `api.listen` may offer to other machines."""
_API_TIMEOUT_S = 5.0


def find_distant_cluster(args: argparse.Namespace) -> ClusterFile | None:
    """Return the cluster file if the command must run on one of its nodes, over ssh."""
    if args.verb in LOCAL_COMMANDS or getattr(args, "trial", False) or os.environ.get("YRNODE_NODE"):
        return None
    # A container's health check must start quickly, and is never about another machine.
    if args.verb == "probe" and not args.node:
        return None
    from yrnode.config.load import read_cluster_file
    from yrnode.config.local_node import list_local_nodes

    try:
        file = read_cluster_file(_choose_file(args))
    except UsageError:
        # The command reports the error, or finds its daemon without the file.
        return None
    if list_local_nodes(file.cluster) or (args.node and args.node not in file.cluster.nodes):
        return None
    return None if _has_run_here(args, file) or _works_from_here(args, file) else file


def _choose_file(args: argparse.Namespace) -> str:
    """`apply FILE` needs no `--config`, like `deploy FILE`."""
    from yrnode.config.paths import DEFAULT_FILE, find_file

    file = find_file(args.config)
    if args.verb == "apply" and args.file and file == DEFAULT_FILE and not os.path.exists(file):
        return str(args.file)
    return file


def _has_run_here(args: argparse.Namespace, file: ClusterFile) -> bool:
    """A node may lack its address: its network may be down, or the file may have been edited."""
    from yrnode.cli.client import locate_daemon
    from yrnode.process.lock import LOCK_FILE

    try:
        location = locate_daemon(argparse.Namespace(config=str(file.path), node=args.node), warn=False)
    except UsageError:
        return False
    return not args.node or os.path.exists(location.socket) or os.path.exists(location.state_dir / LOCK_FILE)


def _works_from_here(args: argparse.Namespace, file: ClusterFile) -> bool:
    """Whether the command reaches a named node's servers without ssh."""
    from yrnode.cli.client import DaemonClient, locate_daemon
    from yrnode.programs.base.spec.environment import find_program

    cluster = file.cluster
    if args.verb == "kv-check" and (args.node or args.writer):
        return bool(shutil.which(find_program(cluster.bin.dscli, os.environ)[0]))
    if args.verb == "verify" and args.node and not args.all:
        return all(map(os.path.exists, cluster.env_from))
    if args.verb not in _API_COMMANDS or not args.node:
        return False
    try:
        DaemonClient(locate_daemon(args), _API_TIMEOUT_S).get("/livez")
    except CommandFailed:
        return False
    return True

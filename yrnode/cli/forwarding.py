"""Run a command on a node, from another machine: which nodes may run it, and with which arguments."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Sequence

from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.load import ClusterFile, read_cluster_file
from yrnode.deploy.remote.file_arguments import FileArguments, split_config
from yrnode.deploy.remote.node_search import SshNode, choose_node
from yrnode.model.errors import CommandFailed, SeveralFailures, UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import CACHE_GROUP, COORDINATOR, ETCD_COMPONENT, RELAY, ROUTER, SERVICE, is_group_member
from yrnode.model.text import sanitize_text, shorten_names
from yrnode.policy.operator.verbs import LOCAL_TARGETS
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT

_ONE_NODE_COMMANDS = ("drain", "drill", "clean", "recover-etcd")
_ONE_NODE_TARGETS = (LOCAL_TARGETS, ETCD_COMPONENT, COORDINATOR, WORKER_COMPONENT, ROUTER, RELAY)


def run_on_node(args: argparse.Namespace, argv: Sequence[str], file: ClusterFile) -> int:
    """Run the command on a node over ssh, and return its exit code. It begins at most once."""
    if lines := find_world_writable_files(file.path):
        raise UsageError(*lines)
    cluster = file.cluster
    required = _find_required_node(args, cluster)
    files = FileArguments(_build_words(args, argv, file))
    with contextlib.ExitStack() as connections:
        node = _connect(args, cluster, [required] if required else _order_nodes(args, cluster), connections)
        if not required:
            if owners := [name for name in _list_other_owners(args, node) if name in cluster.nodes]:
                node = _connect(args, cluster, owners, connections)
            if sys.stderr.isatty():
                print(f"on {node.name}:", file=sys.stderr, flush=True)
        return node.run(files)


def _find_required_node(args: argparse.Namespace, cluster: Cluster) -> str:
    """Return the only node that may run the command, or "" if any may. Raises UsageError if its name is missing."""
    if args.node:
        return str(args.node)
    target: str = getattr(args, "target", "")
    if args.verb == "drain" and target:
        if target not in cluster.nodes:
            raise UsageError(f"drain {target}: there is no such node; {suggest_word(target, cluster.nodes)}")
        return target
    if args.verb in ("start", "stop") and target in cluster.nodes and target not in cluster.groups:
        return target
    if _changes_one_node(args, cluster):
        advice = f"name it with --node: {shorten_names(list(cluster.nodes))}"
        raise UsageError(f"{args.verb}: this changes one node, and this machine is not a node; {advice}")
    return ""


def _changes_one_node(args: argparse.Namespace, cluster: Cluster) -> bool:
    if args.verb == "apply":
        return bool(args.local)
    if args.verb not in ("start", "stop", "restart"):
        return args.verb in _ONE_NODE_COMMANDS
    if args.target in cluster.groups or is_group_member(args.target):
        return False
    # The workers start and stop one by one. Only their restart is for the whole group.
    if args.target == CACHE_GROUP:
        return args.verb in ("start", "stop")
    return args.target in _ONE_NODE_TARGETS or str(args.target).startswith(f"{SERVICE}/")


def _build_words(args: argparse.Namespace, argv: Sequence[str], file: ClusterFile) -> list[str]:
    """Return the command's arguments for the node, which uses its own cluster file except as the text to apply."""
    words, _ = split_config(argv)
    if args.verb == "apply" and args.file:
        # A file that is missing here must not be taken from the node.
        read_cluster_file(args.file)
    elif args.verb == "apply" and not args.revision:
        path = str(file.path)
        words.insert(1, os.path.abspath(path) if path.startswith("-") else path)
    return words


def _order_nodes(args: argparse.Namespace, cluster: Cluster) -> list[str]:
    """Return the nodes in the order in which they are tried.

    Spares come late, because they run nothing. The node that is to be fenced or replaced comes last.
    """
    leaving = args.target if args.verb == "fence" else getattr(args, "old", "")
    active = set(cluster.active_nodes)
    return sorted(cluster.nodes, key=lambda name: (name == leaving, name not in active))


def _list_other_owners(args: argparse.Namespace, node: SshNode) -> list[str]:
    """Return the nodes that have the component that the command names, or none if this node has it."""
    if node.status is None or args.verb in ("events", "incidents"):
        return []
    name = getattr(args, "name", "") or getattr(args, "target", "")
    owners = node.status["component_nodes"].get(name, [])
    if args.verb == "starts" and not owners:
        owners = [other for other, state in node.status["nodes"].items() if name in state["phases"]]
    return [] if node.name in owners else owners


def _connect(
    args: argparse.Namespace, cluster: Cluster, names: Sequence[str], connections: contextlib.ExitStack
) -> SshNode:
    nodes = [connections.enter_context(contextlib.closing(SshNode(cluster, name))) for name in names]
    chosen = choose_node(nodes)
    if chosen is None:
        raise explain_failure(args, nodes)
    for node in nodes:
        if node is not chosen:
            node.close()
    return chosen


def explain_failure(args: argparse.Namespace, nodes: Sequence[SshNode]) -> CommandFailed:
    """Return the error for a command that none of these nodes can run."""
    by_problem = group_pairs((node.problem, node.name) for node in nodes)
    lines = [sanitize_text(f"{shorten_names(names)}: {problem}") for problem, names in by_problem.items()]
    if len(nodes) > 1:
        return SeveralFailures(*lines, f"{args.verb} did not run: no node responds over ssh")
    is_target = args.verb in ("start", "stop") and args.target == nodes[0].name
    advice = "; to store the request anyway, pass --node with a running node" if is_target else ""
    return CommandFailed(f"{args.verb} did not run: {lines[0]}{advice}")

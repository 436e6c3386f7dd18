"""Find where a restore takes the keys, the history and the usage: to a daemon, or to the disk of a stopped node."""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonClient, DaemonLocation, has_run_here, locate_daemon, locate_node
from yrnode.cli.command_place import is_node_in_container
from yrnode.cli.control import APPLY_TIMEOUT_S
from yrnode.cli.table import print_warnings
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_first_node, get_node_directories
from yrnode.config.local_node import identify_node, list_local_nodes
from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.agent import agent
from yrnode.deploy.hosts.connected_hosts import list_ssh_targets
from yrnode.deploy.remote.node_search import SshNode, choose_node
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.features.backup import stopped_node
from yrnode.features.backup.archive import Backup
from yrnode.features.backup.remote_node import list_ssh_nodes, send_backup
from yrnode.features.backup.stopped_node import LocalState, RemoteState, StateDirectory
from yrnode.features.backup.usage import merge_usage
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.text import sanitize_text
from yrnode.process.lock import is_node_locked
from yrnode.store import codec

if TYPE_CHECKING:
    from yrnode.interface.backup import MergedBackupJson, MergedRecordsJson

_PARTS = "the keys, the history and the usage"


@dataclass(frozen=True)
class Destination:
    """The cluster's part of a restore. `restore` returns what a daemon has merged, or None if none runs."""

    plan: str
    restore: Callable[[], MergedBackupJson | None]
    next_step: str = ""


def find_destination(
    args: argparse.Namespace, backup: Backup, cluster: Cluster, connections: contextlib.ExitStack
) -> Destination:
    """Look at this node, or else at the nodes over ssh. Nothing is changed. Raises UsageError for another cluster."""
    is_node = os.environ.get("YRNODE_NODE") or list_local_nodes(cluster) or has_run_here(args.config, args.node)
    if is_node and not is_node_in_container(args):
        return _find_on_this_node(args, backup, cluster)
    nodes = connections.enter_context(list_ssh_nodes(args, cluster))
    node = choose_node(nodes)
    if node and node.status:
        plan = f"merge {_PARTS} into the running cluster, through {node.name}"
        return Destination(plan, lambda: send_backup(node, backup)["merged"])
    # That node creates the cluster, and with it the generated key.
    name = get_first_node(cluster)
    try:
        state = RemoteState(_connect(cluster, name, connections), get_node_directories(cluster, name).state_dir)
    except CommandFailed as e:
        return _wait_for_host(name, str(e), args.config)
    reject_other_cluster(backup, stopped_node.read_cluster_name(state), name)
    next_step = f"yrnode deploy {shlex.quote(args.config)}"
    return _leave_on_disk(backup, name, state, next_step, is_all_lost=_are_all_empty(cluster, nodes))


def reject_other_cluster(backup: Backup, name: str, place: str) -> None:
    """Raise UsageError if `place` belongs to a cluster with another name."""
    if name not in ("", backup.records.cluster):
        problem = f"the backup is of cluster {backup.records.cluster}, but {place} belongs to cluster {name}"
        raise UsageError(sanitize_text(f"restore: {problem}; use its own backup, or another file with --config"))


def _find_on_this_node(args: argparse.Namespace, backup: Backup, cluster: Cluster) -> Destination:
    if os.path.lexists(args.config):
        location = locate_daemon(args, must_run=False)
    else:
        location = locate_node(args.config, cluster, identify_node(cluster, args.node))
    state = LocalState(location.state_dir)
    reject_other_cluster(backup, stopped_node.read_cluster_name(state), str(location.state_dir))
    if is_node_locked(location.state_dir):
        return Destination(f"merge {_PARTS} into the running cluster", partial(_merge_backup, location, backup))
    option = "" if os.path.abspath(args.config) == DEFAULT_FILE else f" --config {shlex.quote(args.config)}"
    next_step = f"start yrnode: yrnode run{option}" + ("" if option else ", or systemctl start yrnode")
    if not cluster.has_one_node and stopped_node.is_empty(state):
        next_step = f"yrnode deploy {shlex.quote(args.config)}, or install the nodes as before and start yrnode"
        if location.node != (first := get_first_node(cluster)):
            next_step = f"if {first} has lost its disk too, restore there as well; then {next_step}"
    return _leave_on_disk(backup, location.node, state, next_step, is_all_lost=cluster.has_one_node)


def _merge_backup(location: DaemonLocation, backup: Backup) -> MergedBackupJson:
    client = DaemonClient(location, APPLY_TIMEOUT_S)
    merged: MergedRecordsJson = client.post("/control/merge-records", codec.dump_record(backup.records))
    return {**merged, "usage": merge_usage(location, backup.usage)}


def _connect(cluster: Cluster, name: str, connections: contextlib.ExitStack) -> AgentConnection:
    """Log in to a host that may have no yrnode. Raises CommandFailed."""
    connection = AgentConnection(list_ssh_targets(cluster)[name], cluster.deploy.python or "")
    connections.callback(connection.close)
    try:
        if not connection.open():
            connection.open_interactively()
    except OSError as e:
        raise CommandFailed(f"ssh cannot be started: {e.strerror}") from None
    if not connection.call(agent.has_address, address := cluster.nodes[name].address):
        raise CommandFailed(f"ssh connects to a host without the address {address}")
    return connection


def _wait_for_host(name: str, problem: str, file: str) -> Destination:
    """Return a destination that fails. The files come first, because the operator may have to edit the hosts."""

    def fail() -> None:
        advice = f"prepare the hosts, correct {file} if they have changed, and run this command again before deploy"
        raise CommandFailed(sanitize_text(f"restore: only the files are restored; {name}: {problem}; {advice}"))

    return Destination(f"warning: {_PARTS} cannot be restored yet, because {name} is not reached: {problem}", fail)


def _are_all_empty(cluster: Cluster, nodes: Sequence[SshNode]) -> bool:
    """Whether every node of the cluster was reached, and has no revision."""
    if len(nodes) < len(cluster.nodes) or not all(node.connection.user for node in nodes):
        return False
    states = (RemoteState(node.connection, get_node_directories(cluster, node.name).state_dir) for node in nodes)
    try:
        return all(map(stopped_node.is_empty, states))
    except CommandFailed:
        return False


def _leave_on_disk(
    backup: Backup, name: str, state: StateDirectory, next_step: str, *, is_all_lost: bool
) -> Destination:
    def leave() -> None:
        warnings = stopped_node.leave_backup(state, backup, is_all_lost=is_all_lost)
        print_warnings(f"{name}: {line}" for line in warnings)

    plan = f"copy {_PARTS} to {name}, whose yrnode does not run and merges them at its start"
    return Destination(plan, leave, next_step)

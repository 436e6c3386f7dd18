"""Sort the commands of a piece of advice: those that help on this node now, and those for another node."""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.model.layout import is_group_member
from yrnode.model.snapshot import Snapshot

_HOST_COMMANDS = (
    "dmesg",
    "journalctl",
    "systemctl",
    "npu-smi",
    "yrnode check",
    "yrnode clean",
    "yrnode collect",
    "yrnode keys list",
    "yrnode status ",
    "yrnode notify",
)
"""The commands that show or change only the node on which they run."""
_SHOW_FILE = "yrnode config show"


def place_commands(commands: Iterable[str], node: str, snapshot: Snapshot) -> dict[str, list[str]]:
    """Return them by the node to run them on, without those that cannot work now. `node`: that of the cause."""
    here = snapshot.node_name
    placed: dict[str, list[str]] = {here: []}
    for command in commands:
        if found := _place_command(command, node if node in snapshot.names.nodes else here, snapshot):
            placed.setdefault(found[0], []).append(found[1])
    return placed


def _place_command(command: str, node: str, snapshot: Snapshot) -> tuple[str, str] | None:
    here = snapshot.node_name
    component_nodes = snapshot.names.component_nodes
    match command.split():
        case ["yrnode", "logs"] | ["yrnode", _, "COMPONENT"]:
            return None
        case ["systemctl", "start", "yrnode"]:
            # A node that has published none is most likely started like this one.
            start = snapshot.start_commands.get(node, snapshot.start_commands.get(here, command))
            return (node, start) if start else None
        case ["yrnode", "logs", name]:
            return _place_logs(name, _choose_node(component_nodes.get(name, ()), node), snapshot)
        case ["yrnode", "start" | "restart", name] if name in component_nodes and not is_group_member(name):
            return _choose_node(component_nodes[name], node), command
        case ["yrnode", "fence", name, *_] if name in snapshot.cluster.fences:
            return here, _choose_removal_step(name, snapshot)
        case ["yrnode", "fence" | "apply" | "rollout", *_] if not snapshot.cluster_synced:
            return None
        case ["yrnode", "recover-etcd", "--confirm-off"] if here in snapshot.revisions.spares.machines:
            return next(((name, command) for name in _list_surviving_nodes(snapshot)), None)
        case ["yrnode", "apply"]:
            return here, choose_apply_command(snapshot)
    return node if command.startswith(_HOST_COMMANDS) else here, command


def choose_apply_command(snapshot: Snapshot) -> str:
    """Return the command with which a correction of the cluster file begins on this node.

    An older file would undo the later changes, so the correction begins with the current text.
    """
    return _SHOW_FILE if snapshot.revisions.has_outdated_file else "yrnode apply"


def _list_surviving_nodes(snapshot: Snapshot) -> list[str]:
    """Return the nodes that could start a new etcd. Spares cannot."""
    excluded = {*snapshot.revisions.spares.machines, *snapshot.etcd_search.lost_members, *snapshot.cluster.fences}
    return sorted(snapshot.names.nodes - excluded)


def _choose_node(nodes: tuple[str, ...], preferred: str) -> str:
    return preferred if preferred in nodes or not nodes else nodes[0]


def _place_logs(name: str, node: str, snapshot: Snapshot) -> tuple[str, str]:
    revisions = snapshot.revisions
    command = f"yrnode logs {name}"
    current = revisions.rendered.get(revisions.current)
    if node == snapshot.node_name or node in snapshot.absent_nodes or not (current and current.has_certificates):
        return node, command
    is_unique = len(snapshot.names.component_nodes.get(name, ())) == 1
    return snapshot.node_name, command if is_unique else f"{command} --node {node}"


def _choose_removal_step(fenced: str, snapshot: Snapshot) -> str:
    current = snapshot.revisions.rendered.get(snapshot.revisions.current)
    is_removed = current is not None and fenced not in current.nodes
    return "yrnode rollout" if is_removed else choose_apply_command(snapshot)

"""Run the node's part of a backup or a restore over ssh. The CA never leaves this machine."""

from __future__ import annotations

import argparse
import contextlib
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.deploy.agent import agent
from yrnode.deploy.remote.node_search import SshNode
from yrnode.deploy.ssh.connection import get_last_line
from yrnode.features.backup.archive import Backup, read_backup, write_backup
from yrnode.model.errors import EXIT_USAGE, CommandFailed, UsageError
from yrnode.model.json_text import parse_object
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.backup import RestoreJson

TIMEOUT_S = 1800.0
_NAME = "backup.tar.gz"


@contextlib.contextmanager
def list_ssh_nodes(args: argparse.Namespace, cluster: Cluster) -> Iterator[list[SshNode]]:
    """Yield the nodes that may run the command, with the spares last. The block's end closes their connections."""
    if args.node and args.node not in cluster.nodes:
        raise UsageError(f"--node {args.node}: there is no such node; {suggest_word(args.node, cluster.nodes)}")
    names = [args.node] if args.node else dict.fromkeys((*cluster.active_nodes, *cluster.nodes))
    with contextlib.ExitStack() as connections:
        yield [connections.enter_context(contextlib.closing(SshNode(cluster, name))) for name in names]


def fetch_backup(node: SshNode) -> Backup:
    """Make a backup on the node, and return it."""
    far = Path(node.connection.call(agent.create_scratch), _NAME)
    _run_command(node, "backup", far)
    with tempfile.TemporaryDirectory() as scratch:
        copy = Path(scratch, _NAME)
        copy.write_bytes(bytes.fromhex(node.connection.call(agent.read, far)[0] or ""))
        return read_backup(copy)


def send_backup(node: SshNode, backup: Backup) -> RestoreJson:
    """Restore the keys, the history and the usage on the node, and return its result."""
    far = Path(node.connection.call(agent.create_scratch), _NAME)
    node.connection.call(agent.write, far, 0o600, data=encode_node_part(backup))
    return cast("RestoreJson", _run_command(node, "restore", far))


def encode_node_part(backup: Backup) -> bytes:
    """Return an archive without the files beside the cluster file."""
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, _NAME)
        write_backup(path, replace(backup, files={}))
        return path.read_bytes()


def _run_command(node: SshNode, verb: str, archive: Path) -> dict[str, object]:
    argv = [*node.program, verb, archive, "--yes", "-o", "json"]
    code, output, errors = node.connection.call(agent.run, argv, TIMEOUT_S, False)
    result = parse_object(output.encode())
    if result and "error" not in result:
        return result
    problem = str(result.get("error") or get_last_line(errors) or f"yrnode {verb} exited with {code}")
    if f'there is no command "{verb}"' in problem:
        problem = f"its yrnode is too old for {verb}; first upgrade it with yrnode deploy"
    message = sanitize_text(f"{node.name}: {problem.replace(str(archive), 'the backup')}")
    raise UsageError(message) if code == EXIT_USAGE else CommandFailed(message)

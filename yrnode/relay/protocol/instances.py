"""Find the sockets of the relay's instances on one node. During a restart, there are several."""

from __future__ import annotations

import contextlib
from pathlib import Path

from yrnode.relay.protocol.messages import PROCESS_SOCKETS


def list_instance_sockets(run_dir: Path) -> dict[str, list[Path]]:
    """List the sockets of the processes, by instance. Unlike `glob`, this does not hide a lack of permission.

    A relay that was started without an instance has an empty name. Some of the processes may have ended.
    """
    found = {"": _list_process_sockets(run_dir)}
    found |= {path.name: _list_process_sockets(path) for path in _list_directory(run_dir)}
    return {instance: sockets for instance, sockets in found.items() if sockets}


def _list_process_sockets(directory: Path) -> list[Path]:
    sockets = [path for path in _list_directory(directory) if path.match(PROCESS_SOCKETS)]
    return sorted(sockets, key=lambda path: (len(path.name), path.name))


def _list_directory(directory: Path) -> list[Path]:
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return list(directory.iterdir())
    return []

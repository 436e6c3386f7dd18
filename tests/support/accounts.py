"""Run components as other users: accounts for tests, and an interpreter that they can access."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.node import RunningNode
from yrnode.process import process_table

ROOT = Path(__file__).resolve().parents[2]
_NAMES = ("daemon", "bin", "games", "nobody")
_PREPARE = 'while [ "$1" != -- ]; do eval "$1" || exit; shift; done; shift; exec "$@"'


def system_users() -> tuple[str, ...]:
    """Four standard system users that own no files here. Skips the test without them or without root."""
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        pytest.skip("needs root and unshare")
    known = {entry.pw_name for entry in pwd.getpwall()}
    if missing := set(_NAMES) - known:
        pytest.skip(f"this host has no user {', '.join(missing)}")
    return _NAMES


def opened(node: RunningNode) -> list[str]:
    """A command prefix that lets every user access the interpreter and this repository, even below /root."""
    node.dir.chmod(0o711)
    paths = [Path(sys.base_prefix), ROOT]
    closed = {closed_directory(path): None for path in paths if closed_directory(path)}
    lines = []
    for at, path in enumerate(paths):
        (node.dir / f"bound{at}").mkdir(exist_ok=True)
        lines.append(f"mount --bind {path} {node.dir}/bound{at}")
    lines += [f"mount -t tmpfs -o mode=755 tmpfs {directory}" for directory in closed]
    for at, path in enumerate(paths):
        if closed_directory(path):
            lines.append(f"mkdir -p {path} && mount --bind {node.dir}/bound{at} {path}")
    return ["unshare", "--mount", "--propagation=private", "sh", "-c", _PREPARE, "sh", *lines, "--"]


def closed_directory(path: Path) -> Path | None:
    """The first directory on the way that other users cannot enter."""
    return next((above for above in reversed(path.parents) if not above.stat().st_mode & 0o001), None)


def users_of(pids: dict[str, int]) -> dict[str, str]:
    """The user of each process, as ps shows it."""
    words = ["ps", "-o", "pid=,user:32=", "-p", ",".join(map(str, pids.values()))]
    lines = subprocess.run(words, capture_output=True, text=True, check=True).stdout.splitlines()
    found = dict(line.split() for line in lines)
    return {name: found[str(pid)] for name, pid in pids.items()}


def shared_memory(leader: int) -> set[str]:
    """Inodes of the worker's memory that processes of the rank have mapped."""
    members = [proc.pid for proc in process_table.list_processes() if proc.session_id == leader]
    lines = [line for pid in members for line in Path(f"/proc/{pid}/maps").read_text().splitlines()]
    return {line.split()[4] for line in lines if "memfd:datasystem" in line}

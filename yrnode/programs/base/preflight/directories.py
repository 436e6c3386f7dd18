"""Check that yrnode can write to its directories, and that socket paths in them are not too long."""

from __future__ import annotations

import os
from pathlib import Path

from yrnode.config.paths import MAX_SOCKET_PATH_BYTES
from yrnode.process.cleanup import inventory
from yrnode.process.paths import find_existing_parent
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.host import Host

NAME = "directories"
MIN_FREE_BYTES = 64 * 1024**2
MIN_FREE_INODES = 256


def is_node_running(host: Host) -> bool:
    """Whether any process of this node runs, with a daemon or without one."""
    return inventory.is_anything_running(host.owner)


def check_directories(context: PreflightContext) -> list[Finding]:
    places = context.host.directories
    paths = [("state_dir", places.state_dir), ("run_dir", places.run_dir), ("log_dir", places.log_dir)]
    paths += [("etcd.data_dir", spec.data_dir) for spec in context.specs if spec.data_dir is not None]
    found = []
    for key, path in paths:
        # A daemon must be able to adopt running components on a full disk.
        if problem := evaluate_directory(path, may_be_full=context.node_running):
            message, advice = problem
            found.append(Finding.start_blocker(NAME, f"{key} {path}: {message}", "", advice))
    found += check_socket_path(context, "the control socket", places.run_dir / "yrnode.sock")
    return found or [Finding.summary(NAME, "can be used")]


def check_socket_path(
    context: PreflightContext, purpose: str, path: Path, limit: int = MAX_SOCKET_PATH_BYTES
) -> list[Finding]:
    """Return a blocker if a socket's path in run_dir is too long. `limit` is in bytes."""
    size = len(os.fsencode(path))
    if size <= limit:
        return []
    run_dir = context.host.directories.run_dir
    message = f"run_dir {run_dir}: too long: {purpose} would have {size} bytes, {limit} are allowed"
    return [Finding.start_blocker(NAME, message, "", "use a shorter path")]


def evaluate_directory(path: Path, *, may_be_full: bool) -> tuple[str, str] | None:
    """Return what is wrong with the directory, or with the nearest one above it that exists, and what to do."""
    elsewhere = "use a different path"
    try:
        path = find_existing_parent(path)
        if not path.is_dir():
            return f"{path} is a file", "remove it or use a different path"
        disk = os.statvfs(path)
        # First, because another owner would not help.
        if disk.f_flag & os.ST_RDONLY:
            return (
                f"{path} is on a read-only file system",
                f"repair it if dmesg shows errors, remount it, or {elsewhere}",
            )
        if not os.access(path, os.W_OK | os.X_OK):
            return f"no permission to write in {path}", f"run as its owner, change its owner, or {elsewhere}"
    except OSError as e:
        return e.strerror or str(e), elsewhere
    free_bytes = disk.f_bavail * disk.f_frsize
    if free_bytes < MIN_FREE_BYTES and not may_be_full:
        message = f"disk full: {free_bytes / 1024**2:.0f} MB free, {MIN_FREE_BYTES / 1024**2:.0f} MB needed"
        return message, f"free some space or {elsewhere}"
    if disk.f_files and disk.f_favail < MIN_FREE_INODES and not may_be_full:
        message = f"out of inodes: {disk.f_favail} inodes free, {MIN_FREE_INODES} needed"
        return message, f"remove directories with many small files, or {elsewhere}"
    return None

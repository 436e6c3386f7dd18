"""Check the file systems of sockets and of the data that must be kept."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from yrnode.process.paths import parse_mounts
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "file system"
REMOTE = ("nfs", "cifs", "smb", "9p", "ceph", "lustre", "glusterfs", "fuse", "virtiofs", "gpfs", "vfat", "exfat")
"""Prefixes of file systems that another machine serves, or that do not support sockets and their permissions."""
LOCAL = ("ext", "xfs", "btrfs", "f2fs", "zfs", "overlay", "tmpfs", "ramfs")
"""Prefixes of file systems that are known to be local. Shared storage has more kinds than `REMOTE` lists."""


def check_file_systems(context: PreflightContext) -> list[Finding]:
    places = context.host.directories
    paths = {"state_dir": places.state_dir, "run_dir": places.run_dir, "etcd.data_dir": places.etcd_data_dir}
    mounts = parse_mounts(context.read_host_file("/proc/self/mountinfo"))
    return [evaluate_file_systems({key: (path, get_file_system(path, mounts)) for key, path in paths.items()})]


def get_file_system(path: Path, mounts: Mapping[str, str]) -> str:
    """Return the file system of a path, which need not exist yet. Empty if it is unknown."""
    path = Path(os.path.realpath(path))
    return next((mounts[str(p)] for p in (path, *path.parents) if str(p) in mounts), "")


def evaluate_file_systems(places: Mapping[str, tuple[Path, str]]) -> Finding:
    """Warn of directories on remote file systems. `places`: path and file system, by key of the cluster file."""
    if not any(kind for _, kind in places.values()):
        return Finding.not_applicable(NAME, "not reported by the kernel")
    remote = [f"{key} {path} is on {kind}" for key, (path, kind) in places.items() if kind.startswith(REMOTE)]
    if remote:
        needed = "a local disk, for sockets and etcd"
        return Finding.warning(NAME, ", ".join(remote), needed, "use a path on a local disk")
    return Finding.ok(NAME, ", ".join(f"{key} on {kind or 'an unknown one'}" for key, (_, kind) in places.items()))

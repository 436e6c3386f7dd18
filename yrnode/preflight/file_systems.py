"""Check the file systems of sockets, etcd's data and the worker's liveness file."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from yrnode.preflight.finding import Finding, PreflightContext
from yrnode.process.paths import parse_mounts

NAME = "file system"
LIVENESS = "liveness file"
LIVENESS_FLAG = "liveness_check_path"
REMOTE = ("nfs", "cifs", "smb", "9p", "ceph", "lustre", "glusterfs", "fuse", "virtiofs", "gpfs", "vfat", "exfat")
"""Prefixes of file systems that another machine serves, or that do not support sockets and their permissions."""
REJECTED_BY_DSCLI = ("/bin", "/sbin", "/lib", "/lib64", "/boot", "/dev", "/etc", "/sys", "/proc")


def check_file_systems(context: PreflightContext) -> list[Finding]:
    places = context.host.directories
    paths = {"state_dir": places.state_dir, "run_dir": places.run_dir, "etcd.data_dir": places.etcd_data_dir}
    mounts = parse_mounts(context.read_host_file("/proc/self/mountinfo"))
    found = [evaluate_file_systems({key: (path, get_file_system(path, mounts)) for key, path in paths.items()})]
    liveness_path = context.host.cluster.datasystem.args.get(LIVENESS_FLAG)
    return found if liveness_path is None else [*found, evaluate_liveness_path(Path(str(liveness_path)))]


def get_file_system(path: Path, mounts: Mapping[str, str]) -> str:
    """The file system of a path, which need not exist yet. Empty if it is unknown."""
    path = Path(os.path.realpath(path))
    return next((mounts[str(p)] for p in (path, *path.parents) if str(p) in mounts), "")


def evaluate_file_systems(places: Mapping[str, tuple[Path, str]]) -> Finding:
    """`places`: path and file system, by key of the cluster file."""
    if not any(kind for _, kind in places.values()):
        return Finding.not_applicable(NAME, "not reported by the kernel")
    remote = [f"{key} {path} is on {kind}" for key, (path, kind) in places.items() if kind.startswith(REMOTE)]
    if remote:
        needed = "a local disk, for sockets and etcd"
        return Finding.warning(NAME, ", ".join(remote), needed, "use a path on a local disk")
    return Finding.ok(NAME, ", ".join(f"{key} on {kind or 'an unknown one'}" for key, (_, kind) in places.items()))


def evaluate_liveness_path(path: Path) -> Finding:
    """Check a path from `datasystem.args`. By default, yrnode puts the file into state_dir."""
    key = f"datasystem.args.{LIVENESS_FLAG}"
    directory = path.parent
    while not directory.exists() and directory != directory.parent:
        directory = directory.parent
    problem = ""
    if str(path).startswith(tuple(f"{place}/" for place in REJECTED_BY_DSCLI)):
        problem = "is in a directory that dscli rejects"
    elif not (directory.is_dir() and os.access(directory, os.W_OK | os.X_OK)):
        problem = "cannot be written"
    elif not os.statvfs(directory).f_bavail:
        # A worker that cannot write the file gives up its lease.
        problem = "is on a full disk"
    if problem:
        return Finding.start_blocker(LIVENESS, f"{path} {problem}", "a writable file", f"correct {key}")
    message = f"yrnode does not read {path}, so it cannot check whether the worker is alive"
    return Finding.warning(LIVENESS, message, "the path that yrnode chooses", f"remove {key}")

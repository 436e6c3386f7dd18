"""Check what the worker needs of the host: its sockets, its liveness file, and its connection to etcd."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from yrnode.config.routed_groups import build_router_layout
from yrnode.process.paths import find_existing_parent
from yrnode.process.stalled_connections import can_end_connections
from yrnode.programs.base.preflight import accounts, network
from yrnode.programs.base.preflight.directories import check_socket_path
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.account import list_missing_capabilities

MAX_SOCKET_DIR_BYTES = 80
"""The longest --unix_domain_socket_dir that the worker accepts."""
RING_DELAY = "lost worker"
SHORT_RING_DELAY_S = 5.0
LIVENESS = "liveness file"
LIVENESS_FLAG = "liveness_check_path"
REJECTED_BY_DSCLI = ("/bin", "/sbin", "/lib", "/lib64", "/boot", "/dev", "/etc", "/sys", "/proc")
SLOW_RESUME_CUT_S = 25.0
SAFE_DEAD_TIMEOUT_S = 90.0


def check_socket_dir(context: PreflightContext) -> list[Finding]:
    purpose = "the directory of the worker's sockets"
    found = []
    for worker in context.select_specs("worker"):
        found += check_socket_path(context, purpose, worker.created_dirs[0], MAX_SOCKET_DIR_BYTES)
    return found


def check_socket_access(context: PreflightContext) -> list[Finding]:
    """Check that run_dir supports the ACL that allows the ranks' users to open the worker's sockets."""
    run_dir = context.host.directories.run_dir
    if not any(spec.clients for spec in context.specs) or list_missing_capabilities() or supports_acl(run_dir):
        return []
    keys = dict.fromkeys(accounts.get_user_key(rank) for rank in context.select_specs("rank") if rank.account)
    message = f"ranks cannot share memory with the worker: {run_dir} is on a file system without ACLs"
    advice = f"use a different run_dir, or remove {', '.join(keys)}"
    return [Finding.start_blocker(accounts.NAME, message, "a file system with POSIX ACLs", advice)]


def supports_acl(path: Path) -> bool:
    """Whether the file system of the path does. The path need not exist yet."""
    try:
        os.getxattr(find_existing_parent(path), "system.posix_acl_access")
    except OSError as e:
        return e.errno != errno.EOPNOTSUPP
    return True


def check_liveness_path(context: PreflightContext) -> list[Finding]:
    path = context.host.cluster.datasystem.args.get(LIVENESS_FLAG)
    return [] if path is None else [evaluate_liveness_path(Path(str(path)))]


def evaluate_liveness_path(path: Path) -> Finding:
    """Check a path from `datasystem.args`. By default, yrnode puts the file into state_dir."""
    key = f"datasystem.args.{LIVENESS_FLAG}"
    directory = find_existing_parent(path.parent)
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


def check_network_timeout(context: PreflightContext) -> list[Finding]:
    if not context.select_specs("worker"):
        return []
    limit_s = context.host.cluster.datasystem.node_dead_timeout
    found = network.compare_timeout(context, "datasystem.node_dead_timeout", limit_s)
    return found or _check_worker_reconnect(context)


def check_ring_delay(context: PreflightContext) -> list[Finding]:
    """Warn if a lost worker stays in the ring for long.

    A rank waits for the blocks that it saves, and a lost worker owns some of them while it is in the ring.
    """
    cluster = context.host.cluster
    settings = cluster.datasystem
    delay_s = settings.node_dead_timeout - settings.node_timeout
    has_replicas = not cluster.has_one_node and build_router_layout(cluster).replicas
    if not context.select_specs("worker") or not has_replicas or delay_s <= 2 * SHORT_RING_DELAY_S:
        return []
    message = (
        f"when a node is lost or switched off, the other replicas can stall for {delay_s:g} s on its cache worker"
    )
    needed = f"node_dead_timeout at most {2 * SHORT_RING_DELAY_S:g} s above node_timeout"
    advice = f"set datasystem.node_timeout: {settings.node_dead_timeout - SHORT_RING_DELAY_S:g}s"
    return [Finding.warning(RING_DELAY, message, needed, advice)]


def _check_worker_reconnect(context: PreflightContext) -> list[Finding]:
    """Warn if a network partition can empty this node's cache.

    After a long cut, TCP resumes the worker's connection to etcd too late, unless yrnode can end it.
    """
    cluster = context.host.cluster
    is_affected = (
        len(cluster.nodes) > 1
        and cluster.network.timeout > SLOW_RESUME_CUT_S
        and cluster.datasystem.node_dead_timeout < SAFE_DEAD_TIMEOUT_S
    )
    if not is_affected or can_end_connections(context.read_host_file("/proc/self/status")):
        return []
    message = f"a network partition of more than {SLOW_RESUME_CUT_S:g} s can empty this node's cache"
    needed = "Linux 5.6 and the capability SYS_PTRACE, to close the worker's stalled connections"
    advice = f"in a container add --cap-add=SYS_PTRACE, or set datasystem.node_dead_timeout: {SAFE_DEAD_TIMEOUT_S:g}s"
    return [Finding.warning(network.TIMEOUT, message, needed, advice)]

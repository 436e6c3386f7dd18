"""Check what the worker needs of the host: its sockets, and timeouts that fit the network."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from yrnode.config.routed_groups import build_router_layout
from yrnode.process.paths import find_existing_parent
from yrnode.programs.base.preflight import accounts, network
from yrnode.programs.base.preflight.directories import check_socket_path
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.account import list_missing_capabilities
from yrnode.programs.datasystem import etcd_preflight

MAX_SOCKET_DIR_BYTES = 80
"""The longest --unix_domain_socket_dir that the worker accepts."""
RING_DELAY = "lost worker"
SHORT_RING_DELAY_S = 5.0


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


def check_network_timeout(context: PreflightContext) -> list[Finding]:
    if not context.select_specs("worker"):
        return []
    limit_s = context.host.cluster.datasystem.node_dead_timeout
    found = network.compare_timeout(context, "datasystem.node_dead_timeout", limit_s)
    return found or etcd_preflight.check_reconnect(context)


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

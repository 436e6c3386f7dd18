"""Check what a worker needs to reach etcd and to stay there: its login, its liveness file, and a capability."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.datasystem import EXPOSED_PASSWORD, WORKER_LOGIN
from yrnode.config.yaml import KeyProblem, format_key_path
from yrnode.process.paths import find_existing_parent
from yrnode.process.stalled_connections import can_end_connections
from yrnode.programs.base.preflight import network
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

LOGIN = "worker's login"
LIVENESS = "liveness file"
LIVENESS_FLAG = "liveness_check_path"
REJECTED_BY_DSCLI = ("/bin", "/sbin", "/lib", "/lib64", "/boot", "/dev", "/etc", "/sys", "/proc")
SLOW_RESUME_CUT_S = 25.0
SAFE_DEAD_TIMEOUT_S = 90.0


def _uses_coordinator(context: PreflightContext) -> bool:
    return any(spec.uses_coordinator for spec in context.specs)


def check_login(context: PreflightContext) -> list[Finding]:
    if not context.select_specs("worker") or _uses_coordinator(context):
        return []
    problems = find_login_problems(context.host.cluster)
    return [Finding.start_blocker(LOGIN, f"{format_key_path(path)}: {text}") for path, text in problems]


def find_login_problems(cluster: Cluster) -> Iterator[KeyProblem]:
    """Check how the worker connects to etcd: TLS needs a certificate, and with users its CN must be the user."""
    etcd = cluster.etcd
    args = cluster.datasystem.args
    own = [flag for flag in ("etcd_cert", "etcd_key") if flag in args]
    if len(own) == 1:
        yield ("datasystem", "args", own[0]), "etcd_cert and etcd_key belong together; set both"
    elif own and not etcd.tls:
        yield ("datasystem", "args", own[0]), "it is for etcd with TLS; set etcd.tls too, or remove it"
    elif etcd.auth and not own:
        yield ("etcd", "auth"), f"{EXPOSED_PASSWORD}; write {'' if etcd.tls else 'etcd.tls, and '}{WORKER_LOGIN}"
    elif etcd.external and etcd.tls and not etcd.tls.cert and not own:
        yield ("etcd", "tls"), "the worker needs its own certificate for TLS; set cert and key"
    elif not etcd.tls and any(url.startswith("https://") for url in etcd.external):
        yield ("etcd", "external"), "the worker trusts only the CA in the cluster file; set etcd.tls"
    name = "etcd_target_name_override"
    several = len(etcd.external or layout.list_etcd_nodes(cluster)) > 1
    if name in args and not etcd.tls:
        yield ("datasystem", "args", name), "it is for etcd with TLS; set etcd.tls too, or remove it"
    elif etcd.tls and not etcd.tls.directory and several and name not in args:
        # Measured: without it the worker uses the whole list of addresses as the name, and never connects.
        text = "the worker looks for one name in the certificates of all members; use one that all of them have"
        yield ("etcd", "tls"), f"{text} as {name} in datasystem.args"


def check_liveness_path(context: PreflightContext) -> list[Finding]:
    path = context.host.cluster.datasystem.args.get(LIVENESS_FLAG)
    return [] if path is None or _uses_coordinator(context) else [evaluate_liveness_path(Path(str(path)))]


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


def check_reconnect(context: PreflightContext) -> list[Finding]:
    """Warn if a network partition can empty this node's cache.

    After a long cut, TCP resumes the worker's connection to etcd too late, unless yrnode can end it.
    """
    cluster = context.host.cluster
    is_affected = (
        len(cluster.nodes) > 1
        and cluster.network.timeout > SLOW_RESUME_CUT_S
        and cluster.datasystem.node_dead_timeout < SAFE_DEAD_TIMEOUT_S
    )
    if (
        not is_affected
        or _uses_coordinator(context)
        or can_end_connections(context.read_host_file("/proc/self/status"))
    ):
        return []
    message = f"a network partition of more than {SLOW_RESUME_CUT_S:g} s can empty this node's cache"
    needed = "Linux 5.6 and the capability SYS_PTRACE, to close the worker's stalled connections"
    advice = f"in a container add --cap-add=SYS_PTRACE, or set datasystem.node_dead_timeout: {SAFE_DEAD_TIMEOUT_S:g}s"
    return [Finding.warning(network.TIMEOUT, message, needed, advice)]

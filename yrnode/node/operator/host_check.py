"""All checks of this host, for `yrnode check` and `yrnode deploy`."""

from __future__ import annotations

import os
import sys
from functools import partial

from yrnode.compat.migration.format_mark import reject_later_format
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_security import creates_certificates
from yrnode.config.paths import CONTROL_SOCKET
from yrnode.model.errors import UsageError
from yrnode.node.revisions.served_files import find_served_cluster, has_served
from yrnode.process.lock import is_node_locked
from yrnode.programs import specs as components
from yrnode.programs.base.preflight.directories import is_node_running
from yrnode.programs.base.preflight.finding import Finding, HostCheck, PreflightContext, apply_warn_only
from yrnode.programs.base.spec.host import Host
from yrnode.programs.host_checks import run_all_checks
from yrnode.programs.router.preflight_entry import check_entry
from yrnode.programs.router.preflight_proxy import check_proxy
from yrnode.programs.vllm.preflight import vllm_config
from yrnode.store.connect import check_client_settings


def create_context(
    cluster: Cluster, node: str, text: str, *, is_here: bool = True, is_trial: bool = False, is_draft: bool = False
) -> PreflightContext:
    """Build the context of the host checks.

    `text`: of the cluster file. `is_draft`: the file has not been reviewed, so its commands do not run. Raises
    UsageError if the cluster cannot run.
    """
    host = _create_host(_omit_missing_certificates(cluster) if is_trial else cluster, node, is_here, is_draft)
    reject_later_format(host.directories.state_dir)
    is_running = is_here and (_is_daemon_running(host) or is_node_running(host))
    return PreflightContext(
        host,
        components.build_specs(host),
        is_running,
        is_trial=is_trial,
        has_served=partial(has_served, host.directories.state_dir, text),
        find_served=partial(find_served_cluster, host.directories.state_dir),
    )


def check_node(context: PreflightContext, compare_nodes: HostCheck, *, is_quick: bool) -> list[Finding]:
    """Run all checks of this host, and `compare_nodes` if a daemon runs."""
    findings = run_all_checks(context, compare_nodes if _is_daemon_running(context.host) else None)
    findings += check_entry(context)
    findings += check_proxy(context.host.cluster)
    if not is_quick:
        # In this thread, so that Ctrl-C also ends vLLM's process.
        findings += vllm_config.check_vllm_config(context, partial(print, file=sys.stderr, flush=True))
    elif context.is_trial:
        findings += vllm_config.report_unchecked_groups(context, "a quick check does not ask vLLM")
    return apply_warn_only(findings, context.host.cluster)


def _omit_missing_certificates(cluster: Cluster) -> Cluster:
    """Return the cluster without TLS for yrnode's own etcd, if its certificates do not exist yet.

    They are created only for the switch. The check of etcd's access then advises that.
    """
    tls = None if creates_certificates(cluster) else cluster.etcd.tls
    if cluster.etcd.external or tls is None or tls.directory is None or os.path.exists(tls.directory):
        return cluster
    return cluster.model_copy(update={"etcd": cluster.etcd.model_copy(update={"tls": None})})


def _create_host(cluster: Cluster, node: str, is_here: bool, is_draft: bool) -> Host:
    """Build the host, or raise one UsageError that names all that is missing.

    Only the node itself needs the certificates, and scripts such as those of CANN.
    """
    errors: list[str] = []
    on_node = cluster.env_scripts if is_draft else cluster.env_from
    sources = on_node if is_here else components.list_present_scripts(cluster)
    try:
        host = components.create_host(cluster, node, os.environ, sources)
    except UsageError as e:
        errors += e.lines
    try:
        if is_here:
            check_client_settings(cluster)
    except UsageError as e:
        errors += e.lines
    if errors:
        raise UsageError(*errors)
    return host


def _is_daemon_running(host: Host) -> bool:
    try:
        return is_node_locked(host.directories.state_dir)
    except OSError:
        # Another user's lock cannot be read, but its socket shows that the daemon runs or has run.
        return (host.directories.run_dir / CONTROL_SOCKET).exists()

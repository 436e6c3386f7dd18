"""etcd's checks of the host."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import DefaultTls
from yrnode.config.etcd_access import ACCEPTANCE, DANGER, INSTALL_COMMAND, SECURE_COMMAND, list_open_endpoints
from yrnode.config.etcd_security import uses_default_tls
from yrnode.model.spec import ComponentSpec
from yrnode.process.cleanup import orphans
from yrnode.programs.base.preflight.finding import Checks, Finding, PreflightContext, Stage
from yrnode.programs.base.spec.host import Host
from yrnode.programs.etcd import etcd_data_dir, preflight_certificates, preflight_upgrade, preflight_version

DATA = "etcd data"
ACCESS = "etcd access"
NEEDED_ACCESS = "client certificates, which also block requests from web pages in browsers in this network"


def list_checks(stage: Stage) -> Checks:
    match stage:
        case Stage.START:
            return {DATA: _check_etcd_data_dir}
        case Stage.QUICK:
            return {
                ACCESS: check_etcd_access,
                preflight_certificates.NAME: preflight_certificates.check_certificates,
            }
        case Stage.REVISION:
            return {preflight_upgrade.NAME: preflight_upgrade.check_etcd_upgrade}
        case Stage.WATCH:
            return {preflight_certificates.NAME: preflight_certificates.check_certificates}
        case Stage.FULL:
            return {"versions": preflight_version.check_etcd_version}
    return {}


def describe_ignored_variables(host: Host, _: Collection[ComponentSpec]) -> list[str]:
    names = sorted(name for name in host.engine_env if name.startswith(("ETCD_", "ETCDCTL_")))
    effect = "ranks and the router get it, etcd does not: its settings are in etcd of the cluster file"
    return [f"env_from sets {', '.join(names)}: {effect}"] if names else []


def _check_etcd_data_dir(context: PreflightContext) -> list[Finding]:
    """Check that etcd's directory is new or belongs to this node, and that no other etcd uses it."""
    host = context.host
    owner = context.host.owner
    found = []
    for spec in context.specs:
        directory = spec.data_dir
        if directory is None:
            continue
        if context.is_trial and etcd_data_dir.find_lock_holder(directory):
            message = f"etcd.data_dir: {directory} has the data of the running etcd, which yrnode will not use"
            advice = "leave it there, and remove etcd.data_dir from the cluster file or choose a different directory"
            found.append(Finding.start_blocker(DATA, message, "", advice))
            continue
        problem = (
            etcd_data_dir.find_other_owner(directory, host.cluster.cluster, host.node)
            or etcd_data_dir.find_unwritable_files(directory)
            or etcd_data_dir.find_shared_use(spec)
        )
        own_processes = orphans.build_mark_prefix(owner.name, spec.name)
        if not problem and not orphans.find_own_processes(own_processes, owner.state_dir):
            problem = etcd_data_dir.find_lock_holder(directory)
        if problem:
            # The problem ends with the advice.
            found.append(Finding.start_blocker(DATA, f"etcd.data_dir: {problem}"))
    return found or [Finding.ok(DATA, "belongs to this node, or does not exist yet")]


def check_etcd_access(context: PreflightContext) -> list[Finding]:
    return [evaluate_etcd_settings(context.host.cluster, is_on_node=True)]


def evaluate_etcd_settings(cluster: Cluster, *, is_on_node: bool = False) -> Finding:
    """Report which hosts can access etcd. This works on any host, but only a node has the cluster's mark."""
    if isinstance(cluster.etcd.tls, DefaultTls) and not is_on_node:
        return Finding.ok(ACCESS, f"with a client certificate in a new cluster; an old one needs `{SECURE_COMMAND}`")
    command = INSTALL_COMMAND if cluster.is_secured else SECURE_COMMAND
    if cluster.etcd.tls is not None and cluster.etcd.tls.cert is not None:
        return Finding.ok(ACCESS, "with a client certificate")
    endpoints = list_open_endpoints(cluster)
    if not endpoints:
        cure = f"; `{command}` makes it private" if uses_default_tls(cluster) else ""
        return Finding.ok(ACCESS, f"from this host only, by all of its users{cure}")
    if cluster.network.trusted:
        return Finding.ok(ACCESS, "from every host in the network, which the file declares as trusted")
    advice = f"run `{command}`, which gives the nodes certificates"
    if cluster.etcd.external:
        advice = "configure this etcd to require client certificates, and set this node's certificate in etcd.tls"
    effect = "only the passwords of its users protect it" if cluster.etcd.auth else DANGER
    message = f"{', '.join(endpoints)} accepts requests without a client certificate, so {effect}"
    return Finding.warning(ACCESS, message, NEEDED_ACCESS, f"{advice}; to accept the risk, {ACCEPTANCE}")

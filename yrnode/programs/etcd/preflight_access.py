"""Check whether etcd accepts requests from the network without a client certificate."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.etcd_access import ACCEPTANCE, DANGER, list_open_endpoints
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "etcd access"
NEEDED = "client certificates, which also keep out a web page that is open in a browser in this network"


def check_etcd_access(context: PreflightContext) -> list[Finding]:
    return [evaluate_etcd_settings(context.host.cluster)]


def evaluate_etcd_settings(cluster: Cluster) -> Finding:
    """This needs only the cluster file, so it works on any host."""
    if cluster.etcd.tls is not None and cluster.etcd.tls.cert is not None:
        return Finding.ok(NAME, "with a client certificate")
    endpoints = list_open_endpoints(cluster)
    if not endpoints:
        return Finding.ok(NAME, "from this host only, by all of its users; `yrnode certs` makes it private")
    if cluster.network.trusted:
        return Finding.ok(NAME, "from every host in the network, which the file states to be trusted")
    advice = "run `yrnode certs --shared`: it creates the certificates and prints where to copy them"
    if cluster.etcd.external:
        advice = "configure this etcd to require client certificates, and name this node's in etcd.tls"
    effect = "only the passwords of its users protect it" if cluster.etcd.auth else DANGER
    message = f"{', '.join(endpoints)} accepts requests without a client certificate, so {effect}"
    return Finding.warning(NAME, message, NEEDED, f"{advice}; to accept the risk, {ACCEPTANCE}")

"""Check whether etcd accepts requests from the network without a client certificate."""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_etcd_endpoints
from yrnode.preflight.finding import Finding, PreflightContext

NAME = "etcd access"
NEEDED = (
    "client certificates: without them every host on the network, and any web page open in a browser there, "
    "can change the configuration, and so run programs as root"
)


def check_etcd_access(context: PreflightContext) -> list[Finding]:
    return [evaluate_etcd_settings(context.host.cluster)]


def evaluate_etcd_settings(cluster: Cluster) -> Finding:
    """This needs only the cluster file, so it works on any host."""
    if cluster.etcd.tls is not None and cluster.etcd.tls.cert is not None:
        # The etcd that yrnode starts then accepts no client without one.
        return Finding.ok(NAME, "with a client certificate")
    endpoints = [url for url in list_etcd_endpoints(cluster) if not _is_loopback(urlsplit(url).hostname or "")]
    if not endpoints:
        return Finding.ok(NAME, "from this host only, by all of its users; `yrnode certs` makes it private")
    advice = "run `yrnode certs`: it creates the certificates and prints where to copy them"
    if cluster.etcd.external:
        advice = "configure this etcd to require client certificates, and name this node's in etcd.tls"
    message = f"{', '.join(endpoints)} accepts requests without a client certificate"
    return Finding.warning(NAME, message, NEEDED, advice)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"

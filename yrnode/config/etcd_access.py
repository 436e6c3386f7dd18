"""Whether other hosts can write to etcd. It holds the cluster file, which names the programs that yrnode starts."""

from __future__ import annotations

from urllib.parse import urlsplit

from yrnode.config.cluster import Cluster
from yrnode.config.layout import is_loopback, list_etcd_endpoints

DANGER = "any host in the network can run programs as root on all nodes"
ACCEPTANCE = "set network.trusted to true"


def list_open_endpoints(cluster: Cluster) -> list[str]:
    """List the URLs of etcd that other hosts can use without a client certificate."""
    if cluster.etcd.tls is not None and cluster.etcd.tls.cert is not None:
        # The etcd that yrnode starts then accepts no client without one.
        return []
    return [url for url in list_etcd_endpoints(cluster) if not is_loopback(urlsplit(url).hostname or "")]


def needs_warning(cluster: Cluster) -> bool:
    """Whether etcd requires neither a certificate nor a user, and the file does not state that this is intended."""
    return bool(list_open_endpoints(cluster)) and not cluster.etcd.is_protected and not cluster.network.trusted


def describe_opening(old: Cluster, new: Cluster) -> str:
    """Return a warning for a change that opens etcd to the network, as a second node does. Empty for any other."""
    if not needs_warning(new) or needs_warning(old):
        return ""
    return f"without etcd.tls in this file, {DANGER}: see yrnode certs --shared"

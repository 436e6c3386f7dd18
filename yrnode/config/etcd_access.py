"""Whether other hosts can write to etcd. It holds the cluster file, which names the programs that yrnode starts."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import urlsplit

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import DefaultTls
from yrnode.config.layout import is_loopback, list_etcd_endpoints

DANGER = "any host in the network can run programs as root on all nodes"
ACCEPTANCE = "set network.trusted to true"
INSTALL_COMMAND = "yrnode certs --install"
SECURE_COMMAND = "yrnode deploy --secure"
"""Gives an existing cluster the defaults of a new one."""
OUTAGE = "OUTAGE: this needs a stop of all nodes; clients are served again when the ranks have loaded their weights"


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
    return f"with this file, etcd has no certificates, so {DANGER}; to prevent that: {SECURE_COMMAND}"


def describe_default_change(old: Cluster, new: Cluster) -> str:
    """Explain a change of `etcd.tls` that the text of the file does not show. Empty for any other."""
    if old.etcd.tls == new.etcd.tls or not any(isinstance(each.etcd.tls, DefaultTls) for each in (old, new)):
        return ""
    if new.etcd.tls is None:
        return "with this file, etcd loses its default certificates"
    is_shared = isinstance(new.etcd.tls, DefaultTls) and not new.has_one_node
    return f"with this file, each node first needs certificates: {INSTALL_COMMAND}" if is_shared else ""


def describe_securing(old: Cluster, new: Cluster) -> Iterator[str]:
    """Yield what `--secure` changes, and what it leaves open."""
    if new.etcd.tls and not old.etcd.tls:
        yield "etcd gets certificates, and accepts no client without one; the revisions and records are kept"
    elif not new.etcd.tls:
        reason = "it is external" if new.etcd.external else "network.trusted is true"
        yield f"etcd gets no certificates, because {reason}"
    if new.datasystem.enabled:
        yield "the cache workers get keys, and accept no client without them; the cached blocks are lost"

"""Give a parsed cluster file the defaults of a secured cluster (`Revision.is_secured`)."""

from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import CA, CERT, CERTS_DIR, KEY, DefaultTls
from yrnode.config.layout import get_node_directories, is_loopback


def secure_cluster(cluster: Cluster, base: Path) -> Cluster:
    """Return the cluster with its mark, and with the default of `etcd.tls`. `base`: the cluster file's directory."""
    secured = cluster.with_security(True)
    if not uses_default_tls(cluster):
        return secured
    if cluster.has_one_node:
        # Its daemon writes them, and may have no other writable directory.
        base = get_node_directories(cluster, next(iter(cluster.nodes))).state_dir
    directory = base / CERTS_DIR.name
    tls = DefaultTls(ca=directory / CA, cert=directory / CERT, key=directory / KEY)
    return secured.model_copy(update={"etcd": cluster.etcd.model_copy(update={"tls": tls})})


def creates_certificates(cluster: Cluster) -> bool:
    """Whether a daemon creates etcd's certificates, because all nodes are on its machine."""
    is_local = cluster.has_one_node or all(is_loopback(node.address) for node in cluster.nodes.values())
    return is_local and isinstance(cluster.etcd.tls, DefaultTls)


def uses_default_tls(cluster: Cluster) -> bool:
    """Whether the file leaves it to the cluster's mark if etcd has certificates."""
    is_written = cluster.etcd.tls is not None and not isinstance(cluster.etcd.tls, DefaultTls)
    return not (is_written or cluster.etcd.external or cluster.network.trusted)

"""Give a cluster file what every revision of the node inherits: its marks, and `generated_key`. The calls block."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from yrnode.compat.migration.state_dir import BACKUP_DIR, needs_migration
from yrnode.config.cluster import Cluster
from yrnode.config.etcd import DefaultTls
from yrnode.config.etcd_security import secure_cluster
from yrnode.config.load import ClusterFile
from yrnode.config.port_filter import leave_unfiltered
from yrnode.node.revisions.files import RevisionFiles

JOIN_VARIABLE = "YRNODE_JOIN_WITHOUT_TLS"


def keep_security(found: ClusterFile, state_dir: Path) -> ClusterFile:
    """Return the file with the defaults of a secured cluster, unless the node's cluster has run without them."""
    files = RevisionFiles(state_dir)
    base = found.path.absolute().parent
    with contextlib.suppress(PermissionError):
        saved = files.load_state()
        if current := files.load_text(saved.current):
            if not current.is_filtered:
                found = replace(found, cluster=leave_unfiltered(found.cluster))
            # The certificates are beside the daemon's file, and `found` may be a draft in another directory.
            secured = secure_cluster(found.cluster, Path(saved.file).parent if saved.file else base)
            return replace(found, cluster=secured) if current.is_secured else found
        if had_first_format(state_dir):
            return replace(found, cluster=leave_unfiltered(found.cluster))
    secured = secure_cluster(found.cluster, base)
    # If a revision is damaged, or only root may read it, the certificates show how the node has run.
    return (
        found if files.has_had_revision() and lacks_default_certificates(secured) else replace(found, cluster=secured)
    )


def keep_generated_key(cluster: Cluster, state_dir: Path) -> Cluster:
    """Return the cluster with the generated key of the node's current revision. Raises OSError."""
    files = RevisionFiles(state_dir)
    current = files.load_text(files.load_state().current)
    return cluster.with_generated_key(current.generated_key) if current else cluster


def lacks_default_certificates(cluster: Cluster) -> bool:
    tls = cluster.etcd.tls
    return isinstance(tls, DefaultTls) and not os.path.lexists(tls.ca)


def may_join_without_tls(env: Mapping[str, str]) -> bool:
    """Whether the operator allows a node with an empty disk to join a cluster without certificates.

    The node cannot find that out, because any host can respond like an etcd without TLS.
    """
    return env.get(JOIN_VARIABLE) == "1"


def had_first_format(state_dir: Path) -> bool:
    # No daemon starts with a directory that it may not read, and the host checks name the cause.
    with contextlib.suppress(PermissionError):
        return needs_migration(state_dir) or os.path.lexists(state_dir / BACKUP_DIR)
    return False

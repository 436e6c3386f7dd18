"""Find out whether the hosts of a deployment belong to a secured cluster (`Revision.is_secured`)."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_node_directories
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.model.revision import Revision, get_number
from yrnode.node.revisions.files import STATE_FILE, TEXTS_DIR
from yrnode.store import codec


def read_current_revision(cluster: Cluster, node: DeployedNode) -> Revision | None:
    """Read the node's current revision before the host has a yrnode. A damaged one counts as absent."""
    state_dir = get_node_directories(cluster, node.name).state_dir
    with contextlib.suppress(LookupError, TypeError, ValueError, codec.InvalidValueError):
        current = json.loads(node.read_files(state_dir / STATE_FILE)[state_dir / STATE_FILE])["current"]
        path = state_dir / TEXTS_DIR / f"{current}.json"
        if get_number(current):
            return codec.load_record(Revision, json.loads(node.read_files(path)[path]))
    return None


def is_secured(revisions: Iterable[Revision | None]) -> bool:
    """Return the mark of the latest revision. Without any, the cluster is a new one."""
    latest = max(filter(None, revisions), key=lambda each: (each.number, not each.is_secured), default=None)
    return latest is None or latest.is_secured

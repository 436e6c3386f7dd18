"""Decide which version of yrnode the cluster has reached. What an earlier version would misread waits for that.

A version is reached when all nodes run it at the same time: a node that is absent may have gone back meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from yrnode.model.action import AcceptVersion, PublishVersion
from yrnode.model.cause import Cause, Reason
from yrnode.model.snapshot import Snapshot
from yrnode.model.versions import FIRST_VERSION, ClusterVersion, is_before, parse_version
from yrnode.policy.cluster import protocol, writes

NAME = "yrnode"
"""The name in the actions and events that concern the version."""


def decide_version_action(snapshot: Snapshot) -> AcceptVersion | PublishVersion | None:
    """Accept a later version from etcd, or write one that was just reached or that etcd has lost."""
    own = snapshot.cluster_version
    stored = snapshot.cluster.version or ClusterVersion()
    if is_before(own.version, stored.version):
        message = f"all nodes run {stored.version} or later, and can no longer be downgraded"
        return AcceptVersion(NAME, Cause(Reason.READY, message), stored)
    if not snapshot.cluster_synced or NAME in snapshot.pending_writes or not _is_writer(snapshot):
        return None
    reached = _raise_version(own, snapshot)
    if not is_before(stored.version, reached.version) or protocol.describe_mismatch(snapshot):
        return None
    return writes.publish_version(NAME, reached, snapshot.cluster)


def _is_writer(snapshot: Snapshot) -> bool:
    """Whether this is the one node that writes the version. All nodes see the last one arrive at the same time."""
    return snapshot.node_name == min(snapshot.cluster.nodes, default="")


def _raise_version(own: ClusterVersion, snapshot: Snapshot) -> ClusterVersion:
    # A node that knows only its own file may not know all nodes.
    if snapshot.revisions.is_provisional or any(n not in snapshot.cluster.nodes for n in snapshot.cluster_nodes):
        return own
    lowest = find_lowest_version(snapshot.cluster.nodes, snapshot)
    if not is_before(own.version, lowest):
        return own
    return replace(own, version=lowest, reached_at=snapshot.to_node_time(snapshot.now).wall)


def find_lowest_version(nodes: Iterable[str], snapshot: Snapshot) -> str:
    """Return the lowest version on those of the nodes that are present."""
    present = snapshot.cluster.nodes
    return min((present[node].version for node in nodes if node in present), key=parse_version, default=FIRST_VERSION)


def list_awaited_nodes(version: str, snapshot: Snapshot) -> list[str]:
    """Return the nodes that keep the cluster from reaching the version: the absent and the earlier ones."""
    if not is_before(snapshot.cluster_version.version, version):
        return []
    present = snapshot.cluster.nodes
    nodes = dict.fromkeys((*snapshot.cluster_nodes, *present))
    return [n for n in nodes if n not in present or is_before(present[n].version, version)]

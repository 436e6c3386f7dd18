"""Decide whether the cluster state may be acted on, and whether etcd has lost data."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from yrnode.model.cluster import ClusterState
from yrnode.model.facts import GroupView

LEASE_TTL_S = 5
"""A node's keys expire this long after its last sign of life."""
RESTORE_PERIOD_S = 2.0 * LEASE_TTL_S
"""After etcd has lost data, nodes have this long to restore their newer records."""
SYNC_TIMEOUT_S = 4.0
"""A watch must be confirmed as complete at least this often."""


def is_cluster_synced(cluster: ClusterState, now: float, synced_at: float, lease_alive: bool) -> bool:
    """Whether the cluster state is complete and recent, and this node's lease is valid."""
    return bool(cluster.etcd_data_id) and now - synced_at < SYNC_TIMEOUT_S and lease_alive


@dataclass(frozen=True)
class KnownEtcdData:
    """The data in etcd that this node knows, saved to disk.

    `restoring`: etcd has lost data, and nodes may still restore newer records until `restored_at` (monotonic seconds;
    0 after a restart of yrnode, which begins the period again).
    """

    etcd_data_id: str = ""
    restoring: bool = False
    restored_at: float = 0.0

    @property
    def persistent_part(self) -> tuple[str, bool]:
        return self.etcd_data_id, self.restoring

    def is_restored(self, now: float) -> bool:
        return not self.restoring or 0.0 < self.restored_at <= now

    def compare_cluster(self, groups: Iterable[GroupView], cluster: ClusterState, now: float) -> KnownEtcdData:
        """Return the knowledge after the cluster state was read."""
        if not cluster.etcd_data_id:
            return self
        if (self.restoring and not self.restored_at) or has_lost_data(groups, cluster, self.etcd_data_id):
            return KnownEtcdData(cluster.etcd_data_id, True, now + RESTORE_PERIOD_S)
        return replace(self, etcd_data_id=cluster.etcd_data_id)

    def finish_restore(self, now: float) -> KnownEtcdData:
        return replace(self, restoring=False) if self.restoring and self.is_restored(now) else self


def has_lost_data(groups: Iterable[GroupView], cluster: ClusterState, known_data_id: str) -> bool:
    """Whether etcd has other data than before, or an older record than this node."""
    if known_data_id and cluster.etcd_data_id != known_data_id:
        return True
    # A record that only a later version can read is not missing.
    return not cluster.newer_values and any(
        group.name not in cluster.records or cluster.records[group.name].record.order < group.record.order
        for group in groups
        if group.record.generation > 1
    )

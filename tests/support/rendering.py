"""Render a cluster file as a daemon does."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.target_settings import compute_digests, select_target_settings


def compute_group_digest(cluster: Cluster, group: str) -> str:
    return compute_digests(cluster, select_target_settings(cluster, tuple(cluster.nodes), 0))[group]

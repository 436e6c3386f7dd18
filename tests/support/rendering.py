"""Render a cluster file as a daemon does."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.programs.rollout_targets import select_revision_settings


def compute_group_digest(cluster: Cluster, group: str) -> str:
    return select_revision_settings(cluster, tuple(cluster.nodes), 0).compute_digests()[group]

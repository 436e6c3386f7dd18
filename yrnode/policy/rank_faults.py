"""Which ranks of a group do not deliver, on any node."""

from __future__ import annotations

from yrnode.model.cause import Cause
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot


def list_rank_faults(group: str, snapshot: Snapshot) -> list[Cause]:
    """Those of this node are first. They are also known without etcd."""
    members = snapshot.list_members(snapshot.groups[group]) if group in snapshot.groups else []
    own = [rank.cause for rank in members if rank.state is ComponentState.UNHEALTHY and rank.cause]
    nodes = snapshot.cluster.nodes if snapshot.cluster_synced else {}
    problems = (p for name, node in nodes.items() if name != snapshot.node_name for p in node.health.problems)
    return own + [problem.cause for problem in problems if problem.interrupts == group]

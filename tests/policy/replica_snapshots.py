"""The replicas serve (on n0, n1 and n2) and green (on g) behind routers, as n0 sees them at 100 s."""

from __future__ import annotations

from dataclasses import replace

from tests.policy.incident_snapshots import NODES, add_health, change_cluster
from tests.policy.snapshots import record
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.snapshot import Snapshot

BOTH = ("serve", "green")


def add_replica(s: Snapshot, green: GroupRecord | None = None, routers: tuple[str, ...] = ("r",)) -> Snapshot:
    """green is ready if its record is running."""
    green = green or record()
    phase = Phase.READY if green.state is GroupState.RUNNING else Phase.CLEAN
    s = replace(
        s,
        cluster_nodes=(*NODES, "g", *routers),
        group_layouts={**s.group_layouts, "green": GroupLayout(("g",), rank_count=1)},
        router_layout=RouterLayout(routers, BOTH, (BOTH,)),
        cluster=s.cluster.with_record("green", green, 8),
    )
    reports = {**s.cluster.reports_by_group, "green": {"g": PhaseReport(green.generation, phase)}}
    s = add_health(change_cluster(s, reports_by_group=reports), "g")
    for node in routers:
        s = add_health(s, node, routed_groups=BOTH)
    return s

"""The part `versions` of the status: which node runs which yrnode, and what waits for the last one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from yrnode.api.timestamps import format_timestamp
from yrnode.model.group import GroupState
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.snapshot import Snapshot
from yrnode.model.versions import COMMAND_CHANGES, is_before, parse_version
from yrnode.policy import versions

if TYPE_CHECKING:
    from yrnode.interface.status import VersionsJson


def build_versions(snapshot: Snapshot) -> VersionsJson:
    reached = snapshot.cluster_version
    nodes: dict[str, list[str]] = {}
    for name, node in sorted(snapshot.cluster.nodes.items(), key=lambda n: (parse_version(n[1].version), n[0])):
        nodes.setdefault(node.version, []).append(name)
    highest = max(nodes, key=parse_version, default=reached.version)
    is_upgrade = len(nodes) > 1 or _has_earlier_start(highest, snapshot)
    awaited = versions.list_awaited_nodes(highest, snapshot) if is_upgrade and snapshot.cluster_synced else []
    return {
        "reached": reached.version,
        "reached_at": format_timestamp(reached.reached_at) if reached.reached_at else None,
        "nodes": nodes,
        "waits_for": awaited,
        "postponed": _list_postponed(highest, snapshot) if awaited else [],
    }


def _has_earlier_start(version: str, snapshot: Snapshot) -> bool:
    """A new cluster whose nodes have not all arrived yet is not being upgraded."""
    records = (stored.record for stored in snapshot.cluster.records.values())
    return any(record.state is GroupState.RUNNING and is_before(record.started_as, version) for record in records)


def _list_postponed(highest: str, snapshot: Snapshot) -> list[str]:
    postponed = [f"settings of the cluster file that are new in {highest}"]
    for name, layout in snapshot.group_layouts.items():
        lowest = versions.find_lowest_version(layout.nodes, snapshot)
        if name != CACHE_GROUP and any(is_before(lowest, change) for change in COMMAND_CHANGES):
            postponed.append(f"the commands of {highest} for the ranks of {name}")
    return postponed

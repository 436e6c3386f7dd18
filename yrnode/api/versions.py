"""The part `versions` of the status: which node runs which yrnode, and what waits for the last one."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from yrnode.api.timestamps import format_timestamp
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.snapshot import Snapshot
from yrnode.model.versions import COMMAND_CHANGES, is_before, parse_version
from yrnode.policy.cluster import versions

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
    settings = [f"settings of the cluster file that are newer than {reached.version}"] if awaited else []
    return {
        "reached": reached.version,
        "reached_at": format_timestamp(reached.reached_at) if reached.reached_at else None,
        "nodes": nodes,
        "waits_for": awaited,
        "postponed": [*settings, *_list_postponed_commands(highest, snapshot)],
    }


def _has_earlier_start(version: str, snapshot: Snapshot) -> bool:
    """A new cluster whose nodes have not all arrived yet is not being upgraded."""
    return any(_was_started_before(stored.record, version) for stored in snapshot.cluster.records.values())


def _list_postponed_commands(highest: str, snapshot: Snapshot) -> Iterator[str]:
    changes = [change for change in COMMAND_CHANGES if not is_before(highest, change)]
    for name, layout in snapshot.group_layouts.items():
        if name == CACHE_GROUP or not changes:
            continue
        work = f"the commands of {highest} for the ranks of {name}"
        stored = snapshot.cluster.records.get(name)
        present = [node for node in layout.nodes if node in snapshot.cluster.nodes]
        if present and is_before(versions.find_lowest_version(present, snapshot), changes[-1]):
            yield work
        elif stored is not None and _was_started_before(stored.record, changes[-1]):
            yield f"{work}, until its next start"


def _was_started_before(record: GroupRecord, version: str) -> bool:
    return record.state is GroupState.RUNNING and is_before(record.started_as, version)

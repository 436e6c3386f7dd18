"""Decide whether no process of a rank that has served is left, so that none can still read the blocks of prefill.

Only a node's own report or a fence shows that. An absent node may merely be cut off from etcd.
"""

from __future__ import annotations

from collections.abc import Collection

from yrnode.model.facts import Facts
from yrnode.model.group import GroupRecord, Phase
from yrnode.policy.cluster.operator_requests import get_group_record

_AFTER_THE_END = (Phase.STOPPED, Phase.CLEAN, Phase.STARTING)
"""A rank starts only after all nodes were clean, and gets requests only when it is ready."""


def has_ended(group: str, nodes: Collection[str], facts: Facts) -> bool:
    """Whether all processes of a rank are known to have ended. `nodes`: those on which the rank has processes."""
    record = get_group_record(group, facts)
    layout = facts.group_layouts.get(group)
    if record is None or layout is None or not facts.cluster_synced or not facts.records_restored:
        return False
    # After a change of the group's nodes, any of the earlier ones may have had a part of the rank.
    earlier = record.nodes if record.nodes != layout.nodes else ()
    return all(_has_ended_on(node, group, record, facts) for node in (*nodes, *earlier))


def _has_ended_on(node: str, group: str, record: GroupRecord, facts: Facts) -> bool:
    report = facts.cluster.phase_reports(group).get(node)
    if report is None:
        return node in facts.cluster.fences and node not in facts.cluster.nodes
    if report.generation != record.generation:
        return False
    if report.phase is Phase.FAILED:
        # With a detail, the cleanup has not been completed.
        return not report.detail
    return report.phase in _AFTER_THE_END

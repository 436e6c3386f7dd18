"""What an operator's request means for a group that serves without some of its ranks."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.facts import Facts
from yrnode.policy.cluster.operator_requests import get_group_record, is_stopped


def get_recovery(group: str, facts: Facts) -> EngineRecovery:
    """Return the state of a group's recovery.

    The losses of a group that an operator has stopped no longer count: it starts again with all ranks.
    """
    record = get_group_record(group, facts)
    return record.recovery if record and not is_stopped(group, facts) else EngineRecovery()


def serves_without(group: str, node: str, facts: Facts) -> bool:
    return node in get_recovery(group, facts).vacated_nodes


def find_restart_blocker(
    group: str, facts: Facts, started_nodes: Collection[str] = (), needed_nodes: Collection[str] | None = None
) -> str:
    """Return why the group would not start again, or an empty string.

    `started_nodes`: by the same request. `needed_nodes`: those of its next revision, if it gets one.
    """
    vacated = get_recovery(group, facts).vacated_nodes
    for node in (node for node in vacated if needed_nodes is None or node in needed_nodes):
        problem = f"{group} serves without node {node}, but cannot start without it"
        if facts.cluster_synced and node not in facts.cluster.nodes:
            return f"{problem}; first start yrnode there"
        if is_stopped(node, facts) and node not in started_nodes:
            return f"{problem}; first run: yrnode start {node}"
    return ""

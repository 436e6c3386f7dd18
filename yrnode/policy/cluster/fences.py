"""Find what cannot start because a node is fenced. A node that returns starts its ranks after its fence has ended."""

from __future__ import annotations

from yrnode.model.facts import Facts
from yrnode.model.lifecycle import WITH_PROCESS
from yrnode.policy.cluster.operator_requests import get_group_record


def list_fenced_members(group: str, facts: Facts) -> list[str]:
    """Return the fenced nodes because of which the group does not serve. The cache needs none of them."""
    layout = facts.group_layouts.get(group)
    if layout is None or layout.is_cache:
        return []
    record = get_group_record(group, facts)
    vacated = record.recovery.vacated_nodes if record else ()
    return [node for node in facts.cluster.fences if node in layout.node_set and node not in vacated]


def is_returning(facts: Facts) -> bool:
    """Whether this node is still fenced, and was really off. One that was only cut off keeps its ranks."""
    if facts.node_name not in facts.cluster.fences:
        return False
    return not any(view.spec.group and view.state in WITH_PROCESS for view in facts.components.values())

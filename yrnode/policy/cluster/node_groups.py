"""Find the groups of a node, without a search through all groups for each node."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.grouping import group_pairs


def get_node_groups(node: str, facts: Facts) -> Sequence[str]:
    """Return the groups with members on the node, also the cache group."""
    return _index_groups(facts).get(node, ())


@derive_once
def _index_groups(facts: Facts) -> dict[str, list[str]]:
    return group_pairs((node, name) for name, layout in facts.group_layouts.items() for node in layout.node_set)

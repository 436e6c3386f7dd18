"""Find the ranks in which API keys may share the prefix cache, although the cluster file does not allow that."""

from __future__ import annotations

from yrnode.model.facts import ComponentView, Facts
from yrnode.model.lifecycle import PAST_STARTUP


def find_sharing_ranks(facts: Facts) -> dict[str, ComponentView]:
    """Return one such rank of this node for each group, whether or not the group has several keys yet."""
    current = facts.revisions.rendered.get(facts.revisions.current)
    if current is None or current.shares_prefix_cache:
        return {}
    ranks = facts.components.values()
    return {rank.restart_unit: rank for rank in ranks if rank.lacks_key_caches and rank.state in PAST_STARTUP}

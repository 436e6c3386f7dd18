"""Which groups depend on the cache workers, and which of them a faulty worker can stall.

A long prompt has blocks on every worker, so the worker of any node matters to every such group.
"""

from __future__ import annotations

from yrnode.model.facts import ComponentView, Facts
from yrnode.model.layout import CACHE_GROUP


def list_cache_users(facts: Facts) -> list[str]:
    return [name for name, layout in facts.group_layouts.items() if layout.stores_in_workers]


def lacks_breaker(rank: ComponentView, facts: Facts) -> bool:
    """Whether it uses the workers without a circuit breaker. One that starts is expected to get its breaker."""
    layout = facts.group_layouts.get(rank.restart_unit)
    if rank.spec.kind != "rank" or layout is None or not layout.stores_in_workers:
        return False
    return bool(rank.breaker.defect) if rank.breaker else not rank.spec.expects_breaker


def list_own_groups_without_breaker(facts: Facts) -> tuple[str, ...]:
    ranks = (rank for rank in facts.components.values() if lacks_breaker(rank, facts))
    return tuple(dict.fromkeys(rank.restart_unit for rank in ranks))


def list_groups_without_breaker(facts: Facts) -> list[str]:
    """Return the groups that use the cache without a circuit breaker, on any node that reports."""
    found = set(list_own_groups_without_breaker(facts))
    for name, node in facts.cluster.nodes.items():
        if name != facts.node_name:
            found.update(node.health.groups_without_breaker)
    return [name for name in list_cache_users(facts) if name in found]


def list_workers_lost_with_etcd(facts: Facts) -> list[str]:
    """Return the nodes whose workers are gone but stay in the ring.

    A worker is dropped only through etcd, or by the coordinators, which have lost their majority on the same nodes.
    """
    cache = facts.group_layouts.get(CACHE_GROUP)
    if cache is None or facts.etcd_available:
        return []
    return [node for node in facts.etcd_search.lost_members if node in cache.node_set]

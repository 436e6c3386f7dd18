"""Decide which nodes have a cache worker. A worker joins or leaves the running ring, so that needs no rollout."""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupState, Phase
from yrnode.model.layout import GroupLayout, find_cache
from yrnode.policy.cluster.replacements import list_replaced_nodes


def add_nodes_with_ranks(layouts: dict[str, GroupLayout]) -> dict[str, GroupLayout]:
    """Add to the cache's layout the removed nodes that a group still uses, so that they keep their workers."""
    name = find_cache(layouts)
    if not name:
        return layouts
    cache = layouts[name]
    removed = dict.fromkeys(n for layout in layouts.values() for n in layout.nodes if n not in cache.node_set)
    return {**layouts, name: replace(cache, nodes=(*cache.nodes, *removed))} if removed else layouts


def list_recorded_nodes(cache: GroupView, facts: Facts) -> tuple[str, ...]:
    """Return the nodes that the cache's record should name.

    A node that has left remains until it reports that its worker has stopped. If it is absent, it needs a fence,
    because its worker would give the old ring and its blocks to the next coordinators. With etcd it does not: the
    ring is deleted only while no other worker is registered, and a worker that is not in the ring ends itself.
    """
    record = cache.record
    reports = facts.cluster.phase_reports(cache.name)
    current = {node: report.phase for node, report in reports.items() if report.generation == record.generation}
    may_run = {node for node in facts.cluster.nodes if current.get(node) not in (Phase.STOPPED, Phase.CLEAN)}
    may_run.update(cache.nodes)
    if record.coordinators:
        excused = {*facts.cluster.nodes, *facts.cluster.fences, *list_replaced_nodes(record, facts)}
        may_run.update(node for node in record.nodes if node not in excused)
    joined = cache.nodes if record.state is GroupState.RUNNING else ()
    return tuple(node for node in dict.fromkeys((*record.nodes, *joined)) if node in may_run)

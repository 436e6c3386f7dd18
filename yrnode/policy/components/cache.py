"""Decide when all datasystem workers restart together, and when one of them may start.

The workers share a ring, which they keep at their coordinators (`coordinators.py`), or before datasystem 0.10 in
etcd (`etcd_ring.py`). A worker restarts alone, by its own restart policy. All restart only if the ring is lost. If a
worker went on without it, the next one to start would build a second ring beside it, without any error. They also
restart if etcd has lost its data, because its records describe which blocks the cache may hold.

Invariants:
- A worker starts only if the group was started with the present data in etcd. The node must have read that after the
  worker stopped and after etcd was last unavailable.
- While etcd is unavailable, rejects writes or has no data ID, the ring does not count as lost.
"""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import WITH_PROCESS, ComponentState
from yrnode.model.message import Message
from yrnode.policy.components import coordinators, etcd_ring


def find_failure(group: GroupView, facts: Facts) -> Cause | None:
    """Return why all workers must restart, if they must."""
    expected = group.record.etcd_data_id
    found = facts.cluster.etcd_data_id
    if not facts.etcd_available or not found or facts.write_rejection is not None:
        return None
    if expected and expected != found:
        lost = (
            Message("the records of the cached blocks", "缓存块的记录")
            if group.record.coordinators
            else Message("the workers' ring", "各 worker 的哈希环")
        )
        message = Message("etcd lost its data, and with it {}", "etcd 丢失了数据，包括{}", lost)
        return Cause(
            Reason.ETCD_DATA_LOST,
            message,
            Message("data ID {} instead of {}", "数据 ID 为 {}，而非 {}", found, expected),
        )
    if cause := coordinators.find_restart_cause(group, facts):
        return cause
    return None if group.record.coordinators else etcd_ring.find_missing_worker(group, facts)


def may_start_worker(worker: ComponentView, group: GroupView, facts: Facts) -> bool:
    """Whether the cache group was started with the present data in etcd, as read after the worker stopped."""
    if not facts.cluster_synced or needs_newer_read([worker], facts.synced_at, facts.etcd_status_since):
        return False
    record = group.record
    if worker.group_generation != record.generation and _has_outgoing_writer(facts):
        return False
    if coordinators.find_other_release(worker, facts) or coordinators.is_starting_first(worker, group, facts):
        return False
    return record.state is GroupState.RUNNING and record.etcd_data_id in ("", facts.cluster.etcd_data_id)


def _has_outgoing_writer(facts: Facts) -> bool:
    """Whether a rank that writes to the cache is still stopping on this node.

    A rank that is still stopping would reconnect, and could store its blocks in the emptied cache.
    """
    users = {name for name, layout in facts.group_layouts.items() if layout.block_format}
    writers = (group for name, group in facts.groups.items() if name in users)
    return any(m.state in WITH_PROCESS and g.must_stop(m) for g in writers for m in facts.list_members(g))


def needs_newer_read(components: Iterable[ComponentView], synced_at: float, etcd_status_since: float) -> bool:
    """Whether a worker is about to start, but the cluster state was read before it stopped or before etcd returned.
    etcd may have lost its data since then."""
    cleaning = (c for c in components if c.spec.cache_group and c.state is ComponentState.CLEANING)
    return any(synced_at < max(worker.since, etcd_status_since) for worker in cleaning)

"""Describe which starts and restarts are postponed because this node cannot read or write the cluster state."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupKind, GroupOperation, GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import shorten_names
from yrnode.policy.cluster import cluster_sync, operator_requests, protocol
from yrnode.policy.components import component
from yrnode.policy.group import decision
from yrnode.policy.ranks import cache_users


@dataclass(frozen=True)
class PostponedWork:
    """Why starts and restarts are postponed, and which ones.

    `reason`: a condition, such as "etcd unreachable". `since`: monotonic seconds, if known. `effects`: lines.
    """

    reason: str
    since: float | None
    effects: tuple[str, ...]


def describe_postponed_work(snapshot: Snapshot) -> PostponedWork | None:
    """Return None if nothing prevents a decision."""
    found = _find_reason(snapshot)
    return None if found is None else PostponedWork(*found, tuple(_describe_effects(snapshot)))


def _find_reason(snapshot: Snapshot) -> tuple[str, float | None] | None:
    if not snapshot.may_use_address:
        return "no connection to etcd before this node's address is known to be unique", None
    if not snapshot.etcd_available:
        return snapshot.etcd_error.message, snapshot.etcd_status_since
    if not snapshot.cluster_synced:
        if not snapshot.cluster.etcd_data_id:
            return "cluster state not read yet", snapshot.etcd_status_since
        if snapshot.now - snapshot.synced_at >= cluster_sync.SYNC_TIMEOUT_S:
            return "no updates of the cluster state from etcd", snapshot.synced_at
        return "this daemon is not registered in etcd", None
    if not snapshot.records_restored:
        since = snapshot.records_restored_at - cluster_sync.RESTORE_PERIOD_S
        return "nodes are restoring newer records, because etcd lost data", since
    versions = protocol.describe_mismatch(snapshot)
    return (versions, None) if versions else None


def _describe_effects(snapshot: Snapshot) -> Iterator[str]:
    yield f"{_describe_running_components(snapshot)}; restarts are postponed"
    yield from filter(None, (_describe_group(group, snapshot) for group in snapshot.groups.values()))
    yield from filter(None, (_describe_worker(worker, snapshot) for worker in snapshot.components.values()))
    if targets := operator_requests.find_unpublished(snapshot):
        yield f"requests not written to etcd yet: {', '.join(targets)}"
    if not snapshot.cluster_synced:
        yield "requests made on other nodes do not reach this node"


def _describe_running_components(snapshot: Snapshot) -> str:
    lost = ", ".join(cache_users.list_workers_lost_with_etcd(snapshot))
    if lost and cache_users.list_cache_users(snapshot):
        stalled = cache_users.list_groups_without_breaker(snapshot)
        effect = "ranks without a circuit breaker may stall" if stalled else "ranks serve without the external cache"
        return f"the cache worker on {lost} is lost too, so {effect}"
    bypassing = [c.name for c in snapshot.components.values() if c.active_breaker and c.active_breaker.is_open]
    if bypassing:
        return f"running components continue, {shorten_names(bypassing)} without the external cache"
    return "running components are not affected"


def _describe_group(group: GroupView, snapshot: Snapshot) -> str:
    update = decision.preview_record_update(group, snapshot)
    if update is not None and update.operation is GroupOperation.RESTART:
        return f"{group.name}: restart postponed: {update.cause}"
    if update is not None and update.operation is GroupOperation.RECOVER:
        return f"{group.name}: recovery postponed: {update.cause}"
    if update is not None and update.operation is GroupOperation.FAIL:
        return f"{group.name}: will be marked as failed: {update.cause}"
    if group.record.state is GroupState.STOPPING and (group.should_run or group.kind is GroupKind.CACHE):
        return f"{group.name}: start of generation {group.record.generation} postponed"
    return ""


def _describe_worker(worker: ComponentView, snapshot: Snapshot) -> str:
    """Describe the postponed start or restart of a worker, or return an empty string.

    Other components start after the worker, so only the worker's line is needed.
    """
    should_run = worker.spec.cache_group is not None and component.should_run(worker, snapshot)
    if not should_run or operator_requests.is_component_paused(worker, snapshot):
        return ""
    waiting = (ComponentState.STOPPED, ComponentState.BACKOFF, ComponentState.CLEANING)
    if worker.state in waiting and worker.cleanup_blocker is None:
        return f"{worker.name}: start postponed, because it needs etcd"
    if worker.state is ComponentState.UNHEALTHY and not snapshot.etcd_available:
        problem = component.find_health_problem(worker, snapshot)
        return f"{worker.name}: restart postponed: {problem}" if problem else ""
    return ""

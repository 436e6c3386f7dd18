"""Describe which starts and restarts are postponed because this node cannot read or write the cluster state."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupKind, GroupOperation, GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import join_names, shorten_names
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
        return Message(
            "no connection to etcd before this node's address is known to be unique",
            "确认本节点地址唯一之前不连接 etcd",
        ), None
    if not snapshot.etcd_available:
        return snapshot.etcd_error.message, snapshot.etcd_status_since
    if not snapshot.cluster_synced:
        if not snapshot.cluster.etcd_data_id:
            return Message("cluster state not read yet", "尚未读取集群状态"), snapshot.etcd_status_since
        if snapshot.now - snapshot.synced_at >= cluster_sync.SYNC_TIMEOUT_S:
            return Message(
                "no updates of the cluster state from etcd", "未从 etcd 收到集群状态的更新"
            ), snapshot.synced_at
        return Message("this daemon is not registered in etcd", "本节点的 yrnode 未在 etcd 中注册"), None
    if not snapshot.records_restored:
        since = snapshot.records_restored_at - cluster_sync.RESTORE_PERIOD_S
        return Message(
            "nodes are restoring newer records, because etcd lost data", "etcd 丢失了数据，各节点正在恢复较新的记录"
        ), since
    versions = protocol.describe_mismatch(snapshot)
    return (versions, None) if versions else None


def _describe_effects(snapshot: Snapshot) -> Iterator[str]:
    yield Message("{}; restarts are postponed", "{}；重启已推迟", _describe_running_components(snapshot))
    yield from filter(None, (_describe_group(group, snapshot) for group in snapshot.groups.values()))
    yield from filter(None, (_describe_worker(worker, snapshot) for worker in snapshot.components.values()))
    if targets := operator_requests.find_unpublished(snapshot):
        yield Message("requests not written to etcd yet: {}", "尚未写入 etcd 的请求：{}", join_names(targets))
    if not snapshot.cluster_synced:
        yield Message("requests made on other nodes do not reach this node", "在其他节点上发出的请求无法到达本节点")


def _describe_running_components(snapshot: Snapshot) -> str:
    lost = ", ".join(cache_users.list_workers_lost_with_etcd(snapshot))
    if lost and cache_users.list_cache_users(snapshot):
        stalled = cache_users.list_groups_without_breaker(snapshot)
        effect = (
            Message("ranks without a circuit breaker may stall", "没有熔断器的 rank 可能停顿")
            if stalled
            else Message("ranks serve without the external cache", "rank 在没有外部缓存的情况下提供服务")
        )
        return Message(
            "the cache worker on {} is lost too, so {}", "{} 上的缓存 worker 也已丢失，因此 {}", lost, effect
        )
    bypassing = [c.name for c in snapshot.components.values() if c.active_breaker and c.active_breaker.is_open]
    if bypassing:
        return Message(
            "running components continue, {} without the external cache",
            "运行中的组件继续工作，其中 {} 不使用外部缓存",
            shorten_names(bypassing),
        )
    return Message("running components are not affected", "运行中的组件不受影响")


def _describe_group(group: GroupView, snapshot: Snapshot) -> str:
    update = decision.preview_record_update(group, snapshot)
    if update is not None and update.operation is GroupOperation.RESTART:
        return Message("{}: restart postponed: {}", "{}：重启已推迟：{}", group.name, update.cause)
    if update is not None and update.operation is GroupOperation.RECOVER:
        return Message("{}: recovery postponed: {}", "{}：恢复已推迟：{}", group.name, update.cause)
    if update is not None and update.operation is GroupOperation.FAIL:
        return Message("{}: will be marked as failed: {}", "{}：将被标记为失败：{}", group.name, update.cause)
    if group.record.state is GroupState.STOPPING and (group.should_run or group.kind is GroupKind.CACHE):
        return Message(
            "{}: start of generation {} postponed", "{}：第 {} 代的启动已推迟", group.name, group.record.generation
        )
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
        return Message("{}: start postponed, because it needs etcd", "{}：需要 etcd，启动已推迟", worker.name)
    if worker.state is ComponentState.UNHEALTHY and not snapshot.etcd_available:
        problem = component.find_health_problem(worker, snapshot)
        return Message("{}: restart postponed: {}", "{}：重启已推迟：{}", worker.name, problem) if problem else ""
    return ""

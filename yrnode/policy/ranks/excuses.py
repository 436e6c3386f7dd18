"""Why a rank that does not deliver is not restarted yet: the cause is elsewhere, and a restart would not help.

A recovery inside the engines and a frozen mount have deadlines of their own. Only a pause and sleep have none.
"""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.cause import Reason
from yrnode.model.check_params import ProgressParams
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.group import GroupState, Phase
from yrnode.model.incident import NodeTime
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.message import Message
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.ranks.cache_users import lacks_breaker, list_workers_lost_with_etcd
from yrnode.policy.ranks.engine_recovery import find_engine_fault
from yrnode.policy.ranks.stall_limit import FULL_CACHE, MAX_FACTOR

SETTLED_S = 60.0
"""This long after the return of a worker or of a prefill group, the ranks that use it may still fail."""
RECOVERY_SETTLED_S = 30.0
"""This long after a recovery inside the engines, the checks may still show its stall."""


@dataclass(frozen=True)
class Excuse:
    """The reason and the length of a rank's grace period. `limit_s`: how long the rank may fail to deliver."""

    reason: str
    limit_s: float


def find_excuse(rank: ComponentView, facts: Facts) -> Excuse | None:
    """Return the excuse with the latest deadline, if any applies."""
    params = rank.spec.get_params("progress", ProgressParams)
    if not params:
        return None
    found = []
    abort_s = params["abort_timeout_s"]
    if _is_worker_down(rank, facts):
        found.append(
            Excuse(
                Message("the worker is down or has just recovered", "本节点的 worker 不可用或刚刚恢复"),
                MAX_FACTOR * params["stall_timeout_s"],
            )
        )
    elif lacks_breaker(rank, facts) and _is_other_worker_down(rank, facts):
        reason = Message(
            "the worker of another node is down or has just recovered", "其他节点的 worker 不可用或刚刚恢复"
        )
        found.append(Excuse(reason, MAX_FACTOR * params["stall_timeout_s"]))
    # A canary that fails after the return of prefill, or through another prefill group, shows a fault of its own.
    settled_s = 0.0 if rank.fails_now("canary") else SETTLED_S
    down = [source for source in params["kv_sources"] if _was_down(source, settled_s, facts)]
    if down and (len(down) == len(params["kv_sources"]) or not rank.fails_now("canary")):
        found.append(
            Excuse(
                Message("it waits for the prefill group {}", "它在等待 prefill 组 {}", down[0]), abort_s + SETTLED_S
            )
        )
    is_full = rank.get_result("progress").measurements.get("cache_usage", 0.0) >= FULL_CACHE
    for target in params["kv_targets"] if is_full else ():
        if _was_down(target, abort_s, facts):
            found.append(
                Excuse(
                    Message(
                        "it keeps blocks that the decode group {} did not fetch",
                        "它仍保留着 decode 组 {} 未取走的 KV 块",
                        target,
                    ),
                    abort_s + SETTLED_S,
                )
            )
    return max(found, key=lambda excuse: excuse.limit_s, default=None)


def _is_worker_down(rank: ComponentView, facts: Facts) -> bool:
    if not rank.spec.uses_external_cache:
        return False
    for worker in (other for other in facts.list_lower_components(rank.tier) if other.tier is Tier.CACHE):
        if worker.state is not ComponentState.READY or worker.fails_now("kv") or worker.fails_now("liveness"):
            return True
        if _has_just_returned(worker.ready_at or 0.0, rank, facts):
            return True
    return False


def _is_other_worker_down(rank: ComponentView, facts: Facts) -> bool:
    workers = (other for other in facts.components.values() if other.tier is Tier.CACHE)
    if any(worker.fails_now("peers") for worker in workers) or list_workers_lost_with_etcd(facts):
        return True
    return _has_just_returned(facts.last_ready_at.get(CACHE_GROUP, 0.0), rank, facts)


def _has_just_returned(returned_at: float, rank: ComponentView, facts: Facts) -> bool:
    return rank.ready_at is not None and returned_at > rank.ready_at and facts.now - returned_at < SETTLED_S


def _was_down(group: str, within_s: float, facts: Facts) -> bool:
    """Whether the group is not ready on all its nodes, or has just returned from a restart."""
    record = get_group_record(group, facts)
    reports = facts.cluster.phase_reports(group)
    if record is None or record.state is not GroupState.RUNNING:
        return True
    nodes = record.recovery.list_remaining_nodes(record.nodes)
    if any(node not in reports or reports[node].phase is not Phase.READY for node in nodes):
        return True
    written_at = facts.to_monotonic(NodeTime(record.written_by, record.written_at))
    return record.cause.reason is not Reason.START and facts.now - written_at < within_s


def is_explained_by_recovery(check: str, component: ComponentView, facts: Facts) -> bool:
    """Whether the check is expected to fail, because the engine answers no request during a recovery."""
    return check in ("progress", "canary") and waits_for_recovery(component, facts)


def waits_for_recovery(component: ComponentView, facts: Facts) -> bool:
    """Whether the engine makes no progress because of a recovery, which has its own time limit.

    During a pause or an outage of etcd, the engines wait for a recovery that is not in the record yet.
    """
    group = facts.groups.get(component.spec.group or "")
    if group is None:
        return False
    recovery = group.record.recovery
    is_recent = recovery.count > 0 and facts.now - group.recovery_changed_at < RECOVERY_SETTLED_S
    return recovery.is_active or is_recent or find_engine_fault(group, facts) is not None


def may_block_in_recovery(rank: ComponentView, facts: Facts) -> bool:
    """Whether a lost rank or an instruction explains a process that is blocked in the kernel."""
    recovery = facts.groups[rank.restart_unit].record.recovery
    is_stopped = "stopped_s" in rank.get_result("engine").measurements
    return not is_stopped and bool(recovery.ranks_to_remove or recovery.request_id)

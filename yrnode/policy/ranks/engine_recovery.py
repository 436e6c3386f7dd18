"""Decide how a group with vLLM's fault tolerance recovers without a restart, and when that has failed.

After a fault the engines wait for an instruction: `retry` if all ranks run, `scale_down` if some are lost. Any node
writes the faults of its ranks into the group record. One node, the orchestrator, polls all remaining engines and
writes the other steps. Example: rank 1 on node b is killed, and node a has rank 0.

    step   written by   recovery in the record         what follows
    1      b            active, rank 1 is lost         b stops rank 1; the group leaves the router
    2      a            with a request ID              a sends scale_down to all remaining ranks
    3      a            not active, rank 1 is lost     the remaining ranks return to the router

Invariants:

- An attempt is in the record before it is sent, so one request ID has one instruction, whichever node sends it.
- A rank counts as lost only if it has failed, its node is lost, or its peers and the orchestrator cannot reach it.
- A recovery is complete only when all remaining engines are healthy and have answered a test request.
- Every remaining node enforces the time limit, so the loss of the orchestrator cannot extend it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckStatus
from yrnode.model.engine_recovery import EnginePoll, EngineRecovery, EngineState, EngineStatus, RankLoss
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import FAILURE_RESET_S, PAST_STARTUP
from yrnode.model.message import Message

MAX_CONSECUTIVE = 5
"""Recoveries without a stable period. A fault that returns this often needs new processes."""

Step = EngineRecovery | Cause | None
"""The next value for the record, the cause of a restart, or None if there is nothing to do."""


def decide_step(group: GroupView, failure: Cause | None, facts: Facts) -> Step:
    """Decide the next step of the group's recovery. `failure`: what would restart a group without fault tolerance."""
    step = _choose_step(group, failure, facts)
    if not facts.settings.only_exits or not isinstance(step, Cause) or step.reason is not Reason.ENGINE_FAULT:
        return step
    follows_exit = failure is not None or group.record.recovery.ranks_to_remove
    # After a failed attempt, an operator may still make the engines continue.
    return step if follows_exit else complete_recovery(group, facts)


def _choose_step(group: GroupView, failure: Cause | None, facts: Facts) -> Step:
    if not get_tolerant_ranks(group, facts):
        return failure or (_find_timeout(group, facts) if group.record.recovery.is_active else None)
    if any(member.fault_injected for member in facts.list_members(group)):
        # A drill must not cost a rank, also if another node has noticed it first and has begun a recovery.
        return failure or group.record.recovery.cause or find_engine_fault(group, facts)
    if failure is not None:
        return _handle_failure(group, failure, facts)
    if group.record.recovery.is_active:
        return _continue_recovery(group, facts) or _find_timeout(group, facts)
    fault = find_engine_fault(group, facts)
    return fault and (_begin_recovery(group, fault, facts) if _may_recover(group, facts) else fault)


def get_tolerant_ranks(group: GroupView, facts: Facts) -> Mapping[str, str]:
    layout = facts.group_layouts.get(group.name)
    return layout.tolerant_ranks if layout else {}


def get_remaining_ranks(group: GroupView, facts: Facts) -> dict[str, str]:
    """Return the node of each rank that is not lost, in rank order."""
    lost = group.record.recovery.lost_ranks
    return {rank: node for rank, node in get_tolerant_ranks(group, facts).items() if rank not in lost}


def is_orchestrator(group: GroupView, facts: Facts) -> bool:
    """Whether a recovery is in progress, and this node is the first one with a remaining rank and a daemon."""
    if not group.record.recovery.is_active or not facts.cluster_synced:
        return False
    present = (node for node in get_remaining_ranks(group, facts).values() if node in facts.cluster.nodes)
    return next(present, "") == facts.node_name


def list_polled_ranks(group: GroupView, facts: Facts) -> list[str]:
    ranks = get_tolerant_ranks(group, facts)
    if group.record.state is not GroupState.RUNNING or not ranks:
        return []
    if is_orchestrator(group, facts):
        return list(get_remaining_ranks(group, facts))
    # A service of the group has no engine.
    own = (member for member in facts.list_remaining_members(group) if member.name in ranks)
    return [rank.name for rank in own if rank.state in PAST_STARTUP and not group.must_stop(rank)]


def list_recipients(group: GroupView, facts: Facts) -> list[str]:
    """Return the ranks that wait for the instruction of the present attempt."""
    request_id = group.record.recovery.request_id
    if not request_id or not is_orchestrator(group, facts):
        return []
    statuses = _get_statuses(group, facts).items()
    return [rank for rank, s in statuses if s.state is EngineState.UNHEALTHY and s.request_id != request_id]


def find_engine_fault(group: GroupView, facts: Facts) -> Cause | None:
    """Return the fault that an engine of this node reports. All engines of the group follow the first one."""
    for rank, status in _get_statuses(group, facts).items():
        if status.state is not EngineState.HEALTHY:
            message = Message(
                "had an exception in its engine{}",
                "的引擎出现异常{}",
                status.exception and Message(": {}", "：{}", status.exception),
            )
            return Cause(Reason.ENGINE_FAULT, message, "", rank, facts.node_name, is_symptom=True)
    return None


def _get_poll(group: GroupView, facts: Facts) -> EnginePoll:
    """Return the engines' poll from the present step of the record.

    Earlier ones prove nothing: an engine was also healthy before its fault.
    """
    poll = facts.engine_polls.get(group.name, EnginePoll())
    return poll if poll.record_order == group.record.order else EnginePoll(can_scale_down=poll.can_scale_down)


def _get_statuses(group: GroupView, facts: Facts) -> dict[str, EngineStatus]:
    return {rank: status for rank, status in _get_poll(group, facts).statuses.items() if status is not None}


# Faults


def _may_recover(group: GroupView, facts: Facts) -> bool:
    if group.record.recovery.is_active:
        return True
    was_ready = group.ready_since is not None or group.record.recovery.count > 0
    return was_ready and _count_consecutive(group, facts) < MAX_CONSECUTIVE


def _count_consecutive(group: GroupView, facts: Facts) -> int:
    stable_s = facts.now - max(group.recovery_changed_at, group.record_read_at)
    return 0 if stable_s >= FAILURE_RESET_S else group.record.recovery.consecutive


def _begin_recovery(group: GroupView, cause: Cause, facts: Facts) -> EngineRecovery:
    recovery = group.record.recovery
    consecutive = _count_consecutive(group, facts)
    return replace(recovery, count=recovery.count + 1, consecutive=consecutive + 1, cause=cause)


def _handle_failure(group: GroupView, failure: Cause, facts: Facts) -> Step:
    """Continue without the rank or the node that has failed, if that is possible."""
    remaining = get_remaining_ranks(group, facts)
    lost = [rank for rank, node in remaining.items() if (failure.component or failure.node) in (rank, node)]
    is_gone = failure.is_failure and not failure.is_symptom and not failure.still_answers
    if not lost or not is_gone or not _may_recover(group, facts):
        return failure
    return _record_loss(group, lost, replace(failure, node=remaining[lost[0]]), facts)


def _record_loss(group: GroupView, lost: list[str], cause: Cause, facts: Facts) -> Step:
    """Return the recovery without the lost ranks, or the cause if the group cannot continue without them.

    An attempt in progress cannot succeed without these ranks, so another one follows.
    """
    nodes = {node for rank, node in get_remaining_ranks(group, facts).items() if rank not in lost}
    if not nodes or not _get_poll(group, facts).can_scale_down:
        return cause
    recovery = group.record.recovery
    return replace(
        recovery if recovery.is_active else _begin_recovery(group, cause, facts),
        losses=(*recovery.losses, RankLoss(tuple(lost), cause, facts.to_node_time(facts.now))),
        vacated_nodes=tuple(node for node in group.nodes if node not in nodes),
        cause=cause,
        request_id="",
        store_port=None,
    )


def get_deadline(group: GroupView, facts: Facts) -> float:
    """Return when the recovery counts as failed.

    A recovery cannot continue without etcd or this daemon, so its time begins again after an outage or a pause.
    """
    began_at = max(group.recovery_changed_at, group.record_read_at, facts.etcd_status_since, facts.resumed_at)
    return began_at + facts.settings.recovery_timeout_s


def _find_timeout(group: GroupView, facts: Facts) -> Cause | None:
    if facts.now < get_deadline(group, facts):
        return None
    recovery = group.record.recovery
    limit = Message("within {:g} s", "在 {:g} 秒内", facts.settings.recovery_timeout_s)
    if recovery.request_id:
        return _create_failure(Message("{} did not succeed {}", "{} 未能{}完成", recovery.instruction, limit))
    return _create_failure(
        Message("{} could not begin {}", "{} 未能{}开始", recovery.instruction, limit), _describe_delay(group, facts)
    )


def _describe_delay(group: GroupView, facts: Facts) -> str:
    """Name the first engine that does not wait for an instruction, of those that this node polls."""
    for rank, status in _get_poll(group, facts).statuses.items():
        if status is None:
            return Message("{} did not report its status", "{} 未上报状态", rank)
        if status.state is EngineState.HEALTHY:
            return Message("{} did not notice the fault", "{} 未发现该故障", rank)
        if status.state is not EngineState.UNHEALTHY:
            return Message("{} was still {}", "{} 仍处于 {} 状态", rank, status.state.value)
    return Message("an engine on another node did not wait for an instruction", "另一节点上的引擎未等待指令")


def _create_failure(message: str, detail: str = "") -> Cause:
    return Cause(Reason.ENGINE_FAULT, message, detail, is_symptom=True)


# The orchestrator


def _continue_recovery(group: GroupView, facts: Facts) -> Step:
    if not is_orchestrator(group, facts):
        return None
    return (
        _find_failed_attempt(group, facts)
        or _find_lost_rank(group, facts)
        or _begin_attempt(group, facts)
        or complete_recovery(group, facts)
    )


def are_all_engines(state: EngineState, group: GroupView, facts: Facts) -> bool:
    statuses = _get_statuses(group, facts)
    return all(rank in statuses and statuses[rank].state is state for rank in get_remaining_ranks(group, facts))


def _find_failed_attempt(group: GroupView, facts: Facts) -> Cause | None:
    recovery = group.record.recovery
    poll = _get_poll(group, facts)
    for rank, status in _get_statuses(group, facts).items():
        is_current = recovery.request_id and (status.request_id == recovery.request_id or not poll.keeps_request_id)
        has_failed = status.state is EngineState.DEAD or (status.state is EngineState.UNHEALTHY and is_current)
        if has_failed and status.error:
            return _create_failure(
                Message("{} failed", "{} 失败", recovery.instruction), Message("{}: {}", "{}：{}", rank, status.error)
            )
        if rank in poll.executing_ranks and status.state is EngineState.UNHEALTHY and not status.request_id:
            return _create_failure(
                Message("another exception followed {}", "{} 之后再次出现异常", recovery.instruction),
                Message("{}: {}", "{}：{}", rank, status.exception),
            )
    if recovery.request_id and poll.completion is not None and poll.completion.status is CheckStatus.FAIL:
        return _create_failure(
            Message("the test request after {} failed", "{} 之后的测试请求失败", recovery.instruction),
            poll.completion.detail,
        )
    return None


def _find_lost_rank(group: GroupView, facts: Facts) -> Step:
    """Find a loss that the rank's own node cannot report, or has not reported yet."""
    ranks = get_tolerant_ranks(group, facts)
    polled = _get_poll(group, facts).statuses
    masked = {number for status in polled.values() if status for number in status.unreachable_ranks}
    for number, (rank, node) in enumerate(ranks.items()):
        status = polled.get(rank)
        # A failed attempt makes all engines dead, and its error may appear only in a later answer.
        if status and status.state is EngineState.DEAD and not group.record.recovery.request_id:
            cause = Cause(
                Reason.EXITED,
                Message("lost a process of its engine", "丢失了一个引擎进程"),
                Message("vLLM reports it as dead", "vLLM 报告其已终止"),
                rank,
                node,
            )
            return _record_loss(group, [rank], cause, facts)
        if rank in polled and status is None and number in masked and node not in facts.cluster.nodes:
            cause = Cause(
                Reason.NODE_LOST,
                Message("is unreachable for yrnode and for the other ranks", "对 yrnode 和其他 rank 均不可达"),
                "",
                rank,
                node,
            )
            return _record_loss(group, [rank], cause, facts)
    return None


def _begin_attempt(group: GroupView, facts: Facts) -> Step:
    """Begin an attempt once all engines are unhealthy.

    An engine rejects an instruction before it is unhealthy, and the others wait only 10 s for it.
    """
    recovery = group.record.recovery
    if recovery.request_id or not are_all_engines(EngineState.UNHEALTHY, group, facts):
        return None
    # After etcd has lost data, another node may write a step with the same number.
    attempt = replace(recovery, request_id=f"{facts.node_name}-{group.record.generation}-{recovery.step + 1}")
    remaining = get_remaining_ranks(group, facts)
    master = next(r for r in get_tolerant_ranks(group, facts) if r in remaining or r in recovery.ranks_to_remove)
    if master in remaining:
        return attempt
    port = _get_poll(group, facts).free_port
    has_next_master = next(iter(remaining.values()), None) == facts.node_name
    return replace(attempt, store_port=port) if port and has_next_master else None


def complete_recovery(group: GroupView, facts: Facts) -> EngineRecovery | None:
    """Return the completed recovery if all engines are healthy and a test has got a response.

    A `retry` may also have come from an operator, without an attempt in the record.
    """
    recovery = group.record.recovery
    completion = _get_poll(group, facts).completion
    has_answered = completion is not None and (completion.status is CheckStatus.OK or completion.passes_gate)
    is_attempted = recovery.request_id or not recovery.ranks_to_remove
    if not (recovery.is_active and has_answered and is_attempted):
        return None
    complete = replace(
        recovery, recovered_loss_count=len(recovery.losses), cause=None, request_id="", store_port=None
    )
    return complete if are_all_engines(EngineState.HEALTHY, group, facts) else None


def describe_step(recovery: EngineRecovery) -> Cause:
    """Return the cause of the event for a step."""
    if recovery.cause is None:
        lost = ", ".join(recovery.lost_ranks)
        return Cause(
            Reason.RECOVERED,
            Message("serves without {}", "在缺少 {} 的情况下提供服务", lost)
            if lost
            else Message("all ranks serve again", "所有 rank 已恢复服务"),
        )
    if recovery.request_id:
        return Cause(
            Reason.RECOVERING,
            Message("sending {} to the engines", "正在向引擎发送 {}", recovery.instruction),
            recovery.request_id,
        )
    return recovery.cause

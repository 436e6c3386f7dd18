"""Determine which faults this node reports for a generation that has ended. `culprit.py` compares all reports."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from yrnode.model.cause import HOST_PROBLEMS, Cause, Reason
from yrnode.model.facts import ComponentView, Connection, GroupView, NodeAbsence
from yrnode.model.group import GroupKind, GroupRecord, GroupState
from yrnode.model.incident import FaultReport
from yrnode.model.known_errors import is_victim
from yrnode.model.lifecycle import PAST_STARTUP, RUNNING, ComponentState
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message, join_messages
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.policy.cluster.published_cause import prepare_cause
from yrnode.policy.ranks.error_causes import classify_rank_error
from yrnode.policy.ranks.wrong_answers import ANSWERS_CHECK

MAX_REPORTS = 4
UNKNOWN_TIME_S = DAY_S
"""The uncertainty of a fault that happened while yrnode did not run."""
SIGKILL = 9
HOST_KILL_S = 1.0
"""Independent components that are killed within this time have a common cause."""
FAILED_CHECKS = (Reason.CHECK_FAILED, Reason.NOT_ANSWERING)
_INDEPENDENT = HOST_PROBLEMS | {Reason.KILLED, Reason.OUT_OF_MEMORY, Reason.CONFIGURATION}


def find_fault(component: ComponentView, stop_cause: Cause, snapshot: Snapshot) -> FaultReport | None:
    """Return the component's own fault, if it has one when its stop begins."""
    if component.state not in RUNNING:
        return None
    checks = [c for c in component.spec.checks if c.triggers_restart and component.state in PAST_STARTUP]
    failing = [check for check in checks if component.checks[check.name].consecutive_failures]
    at = snapshot.now
    uncertainty_s = 0.0
    cause = component.exit_cause or (stop_cause if stop_cause.is_problem else None)
    if cause is None and component.state is ComponentState.UNHEALTHY:
        cause = component.cause
    # Another rank may fail before a hang is corroborated. It cannot cause a failure of a check of this host.
    local = [check for check in failing if check.host_only]
    # A stopped process is seen some seconds before its check fails.
    for check in checks if component.exit_cause is None else ():
        history = component.checks[check.name]
        if (stopped_s := history.last_result.measurements.get("stopped_s")) is not None:
            cause = cause or Cause(
                Reason.HUNG, Message("hangs: its engine is frozen", "挂起：引擎已冻结"), "", component.name
            )
            at = history.last_run_at - stopped_s
            uncertainty_s = min(check.period_s, DAY_S)
    if cause is None and local:
        detail = component.checks[local[0].name].last_result.detail
        cause = Cause(
            Reason.CHECK_FAILED, Message("failed check {}", "未通过 {} 检查", local[0].name), detail, component.name
        )
    if cause is None:
        return None
    address = snapshot.node_checks.get("address")
    if cause.reason is Reason.CHECK_FAILED and address is not None and address.failing:
        # Checks connect to this address.
        cause = Cause(
            Reason.NODE_LOST,
            Message("could not use its address", "无法使用其地址"),
            address.last_result.detail,
            node=snapshot.node_name,
        )
    if component.exited_at is not None:
        at = component.exited_at
        uncertainty_s = UNKNOWN_TIME_S if component.exit_unobserved else 0.0
    if cause.reason is not Reason.MODEL_COLLAPSED:
        # A rank may give wrong answers for days before an unrelated fault.
        failing = [check for check in failing if check.name != ANSWERS_CHECK]
    for check in local if cause is component.exit_cause else local or failing:
        if (since := component.checks[check.name].failing_since) < at:
            at = since
            uncertainty_s = min(check.period_s + check.timeout_s, DAY_S)
    cause = prepare_cause(_mark_victim(cause), component.name, snapshot)
    return FaultReport(cause, snapshot.to_node_time(at), uncertainty_s)


def is_independent(cause: Cause) -> bool:
    """Whether no other rank can cause the fault. A rank that hangs after an exception is judged by that."""
    is_frozen = cause.reason is Reason.HUNG and not cause.error
    return not cause.is_symptom and (is_frozen or cause.reason in _INDEPENDENT or cause.signal == SIGKILL)


def _mark_victim(cause: Cause) -> Cause:
    return replace(cause, is_symptom=True) if is_victim(cause.error) and not is_independent(cause) else cause


def answers_with_errors(rank: ComponentView) -> bool:
    """Whether an exception that has ended only a request may explain the fault of this rank."""
    cause = rank.last_fault.cause if rank.last_fault else None
    return cause is not None and cause.reason in FAILED_CHECKS and not cause.is_symptom


def add_exit_cause(component: ComponentView, cause: Cause, snapshot: Snapshot) -> FaultReport | None:
    """Return the report of a component that was stopped before its log had explained its exit."""
    fault = component.last_fault
    provisional = component.exit_cause
    if fault is None or provisional is None or cause == provisional or fault.cause.reason is not provisional.reason:
        # The system may have shown a better reason, such as a lack of memory.
        return fault
    return replace(fault, cause=prepare_cause(_mark_victim(cause), component.name, snapshot))


def add_logged_error(rank: ComponentView, text: str, snapshot: Snapshot) -> FaultReport | None:
    """Return the report of a rank that stops with its failed group, with the error that its log had at that time.

    A worker may stay alive after its exception, so that its rank only hangs, or even seems healthy.
    """
    fault = rank.last_fault
    if fault is not None and (fault.cause.error or not fault.cause.component):
        return fault
    reason = Reason.START_FAILED if rank.ready_at is None else Reason.ENGINE_FAULT
    logged = classify_rank_error(Cause(reason, Message("logged an error", "在日志中记录了错误"), text, rank.name))
    is_unrelated = fault is None or is_independent(fault.cause)
    is_killed = fault is not None and is_independent(fault.cause) and fault.cause.reason is not Reason.HUNG
    if not logged.error or is_killed or (is_unrelated and is_victim(logged.error)):
        return fault
    if fault is not None:
        detail = join_messages("; ", (text, fault.cause.detail))
        logged = replace(fault.cause, detail=detail, error=logged.error)
    cause = prepare_cause(replace(logged, is_symptom=is_victim(logged.error)), rank.name, snapshot)
    # The error may be much older than its first effect.
    return FaultReport(cause, fault.at if fault else snapshot.to_node_time(rank.since), UNKNOWN_TIME_S)


def create_absence_report(node: str, absence: NodeAbsence, snapshot: Snapshot) -> FaultReport:
    """Report an absent node as a fault. It has failed when it last renewed its lease, or a little later."""
    if absence.connection is Connection.REFUSED:
        cause = Cause(
            Reason.HOST_KILLED,
            Message("lost yrnode and its ranks", "上的 yrnode 和 rank 均已消失"),
            Message("connection refused", "连接被拒绝"),
            node=node,
        )
    else:
        cause = Cause(
            Reason.NODE_LOST,
            Message("lost its power or its network", "已断电或断网"),
            Message("no answer", "无响应"),
            node=node,
        )
    return FaultReport(cause, snapshot.to_node_time(absence.since - LEASE_TTL_S), 1.0)


def add_silent_nodes(group: GroupView, nodes: Iterable[str], snapshot: Snapshot) -> GroupView:
    """Report those of the nodes that do not answer at all. A node that was cut off cannot report that itself."""
    if not group.record.needs_reports:
        return group
    unreported = set(group.record.nodes) - {report.cause.node for report in group.ended}
    silent = [
        create_absence_report(node, absence, snapshot)
        for node in nodes
        if node in unreported and (absence := snapshot.absent_nodes.get(node))
        if absence.connection is Connection.NO_ANSWER and not absence.has_answered
    ]
    return add_reports(group, *silent)


def add_reports(group: GroupView, *reports: FaultReport) -> GroupView:
    """Keep the earliest reports. A rank that the generation has lost earlier does not explain its end."""
    recovery = group.record.recovery
    known = {*recovery.lost_ranks, *recovery.vacated_nodes}
    reports = tuple(report for report in reports if (report.cause.component or report.cause.node) not in known)
    ended = sorted((*group.ended, *reports), key=lambda r: (r.cause.is_symptom, not is_explained(r.cause), r.at.wall))
    return replace(group, ended=tuple(ended[:MAX_REPORTS]))


def is_explained(cause: Cause) -> bool:
    """Whether the cause shows more than that a rank has failed."""
    return bool(cause.error) or not cause.component or is_independent(cause)


def replace_report(group: GroupView, old: FaultReport | None, new: FaultReport) -> GroupView:
    return add_reports(replace(group, ended=tuple(report for report in group.ended if report != old)), new)


def are_reports_obsolete(group: GroupView, new: GroupRecord) -> bool:
    """Whether the reports of this node were needed until the new record at the latest."""
    old = group.record
    if old.needs_reports:
        return old.incident != new.incident
    starts_here = new.state is GroupState.RUNNING and group.clean_generation == new.generation
    if new.has_same_state(old):
        return new.recovery.losses != old.recovery.losses
    return starts_here and new.order > old.order


def list_reports(group: GroupView, snapshot: Snapshot) -> tuple[FaultReport, ...]:
    """Return this node's faults in the ended generation. A node that was added to the group later has none."""
    ended = group.ended if snapshot.node_name in group.record.nodes else ()
    return tuple(attribute_to_host(report, snapshot) for report in ended)


def list_needed(group: GroupView, snapshot: Snapshot) -> tuple[FaultReport, ...]:
    """Return the reports to publish with the phase."""
    return list_reports(group, snapshot) if group.record.needs_reports else ()


def attribute_to_host(report: FaultReport, snapshot: Snapshot) -> FaultReport:
    """Return a report about the node if an independent component was killed at the same time."""
    if report.cause.signal != SIGKILL:
        return report
    killed = {
        component.restart_unit
        for component in snapshot.components.values()
        if (fault := component.last_fault) and fault.cause.signal == SIGKILL
        if abs(fault.at.wall - report.at.wall) <= HOST_KILL_S
    }
    if len(killed) < 2:
        return report
    cause = Cause(
        Reason.HOST_KILLED,
        Message("had several processes killed at once", "有多个进程同时被终止"),
        node=snapshot.node_name,
        signal=SIGKILL,
    )
    if report.cause.reason is Reason.OUT_OF_MEMORY:
        cause = replace(
            report.cause, message=Message("{}: out of memory", "{}：内存不足", cause.message), component=""
        )
    return replace(report, cause=cause)


def add_missing_members(group: GroupView, snapshot: Snapshot) -> GroupView:
    """Report the members that a new daemon should have found. Records of instances do not survive a reboot."""
    was_running = group.record.state is GroupState.RUNNING and group.started_generation == group.record.generation
    # With an empty disk, this machine may replace one that ran the group.
    may_have_run = (was_running and not group.stopped_on_purpose) or not group.clean_generation
    missing = [member.name for member in snapshot.list_remaining_members(group) if not member.instance]
    if group.kind is GroupKind.CACHE or group.ended or not may_have_run or not missing:
        return group
    causes = [
        Cause(Reason.EXITED, Message("exited with an unknown code", "退出，退出码未知"), "", name, snapshot.node_name)
        for name in missing
    ]
    if not any(component.instance for component in snapshot.components.values()):
        causes = [
            Cause(
                Reason.NODE_LOST,
                Message("was powered off, rebooted or replaced", "已关机、重启或被更换"),
                node=snapshot.node_name,
            )
        ]
    return add_reports(group, *(FaultReport(c, snapshot.to_node_time(snapshot.now), UNKNOWN_TIME_S) for c in causes))

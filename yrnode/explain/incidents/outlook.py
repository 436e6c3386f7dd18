"""Determine what an incident waits for, when it is expected to end, and which advice applies."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from yrnode.explain.incidents import start_advice
from yrnode.explain.incidents.advice import (
    ADVICE,
    CANNOT_START,
    ERROR_ADVICE,
    NO_LONGER_ACCEPTED,
    VARIANTS,
    AdviceTemplate,
    find_variant,
)
from yrnode.explain.incidents.repetition_advice import PATTERN_ADVICE
from yrnode.explain.status.operation_progress import SLOW_START_FACTOR, OperationProgress
from yrnode.model.cause import HOST_PROBLEMS, START_FAILURES, Cause, Reason
from yrnode.model.group import GroupRecord, GroupState, Phase
from yrnode.model.incident import Affected, IncidentSummary, NodeTime, Problem
from yrnode.model.known_errors import KNOWN_ERRORS, START_REJECTED, is_victim
from yrnode.model.layout import ETCD_COMPONENT, is_group_member
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.repetition import Repetition
from yrnode.model.snapshot import Snapshot
from yrnode.model.start_history import StartHistory
from yrnode.model.terms import name_operation
from yrnode.policy import published_health
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.spares import automatic

_ABSENCES = (Reason.NODE_LOST, Reason.DAEMON_ABSENT)
_ANY_NODE = Message("any node", "任一节点")
SLOW_STOP_S = 90.0
"""A group stops and removes its leftovers within this time, even if its ranks have to be killed."""


@dataclass(frozen=True)
class Advice:
    """What an operator should do about a cause.

    `kind`: of the cause that it is for. `values`: of the placeholders, for translations.
    """

    kind: Reason
    action_needed: bool
    text: str
    commands: tuple[str, ...]
    runbook: str
    values: dict[str, str]


@dataclass(frozen=True)
class Outlook:
    """What an incident waits for, and when it is expected to end.

    `last_attempt`: why a start has failed since the incident began. `remaining_s`: None if it cannot be known.
    """

    advice: Advice
    obstacle: Problem | None
    last_attempt: Cause | None
    remaining_s: float | None


def build_outlook(summary: IncidentSummary, problems: Sequence[Problem], snapshot: Snapshot) -> Outlook:
    incident = summary.incident
    target = summary.affected[0]
    if incident.lost_node and not target.node:
        # The groups of a machine take longest.
        summary = replace(summary, affected=tuple(role for role in summary.affected if not role.node))
    obstacles = (_find_obstacle(affected, summary, problems, snapshot) for affected in summary.affected)
    absences = (p for p in problems if p.cause.node == incident.lost_node and p.cause.reason in _ABSENCES)
    obstacle = next(filter(None, (*absences, *obstacles)), None)
    record = None if target.node else get_group_record(target.name, snapshot)
    if record is not None and record.recovery.count and record.incident:
        obstacle = _find_blocking_problem(target, problems)
        cause = obstacle.cause if obstacle else Cause(Reason.RECOVERING, "")
        return Outlook(create_advice(cause, snapshot, target.name), obstacle, None, None)
    last_attempt = None
    if record and record.incident and record.cause.is_problem:
        is_first = f"{target}/{record.generation}" in (incident.name, *summary.merged)
        last_attempt = None if is_first else record.cause
    progress = [_get_progress(affected, summary, snapshot) for affected in summary.affected]
    is_first_start = last_attempt is None and progress[0].operation == "start"
    cause = obstacle.cause if obstacle else _mark_as_past(last_attempt or incident.culprits[0], is_first_start)
    failure = _select_explaining_cause(last_attempt, incident.culprits[0])
    start = failure if last_attempt is None or failure.reason in START_FAILURES else last_attempt
    history = start_advice.find_history(target.name, start, record, snapshot) if record else None
    blocker = obstacle if obstacle and obstacle.blocks else None
    if blocker is not None:
        history = blocker.history
    advice = create_advice(cause, snapshot, target.name, has_served=history is not None)
    if obstacle is not None and cause.reason is Reason.OPERATOR:
        advice = replace(advice, action_needed=True)
    is_repeated = cause.reason in start_advice.REPEATED_REASONS
    is_no_longer_accepted = history is not None and cause.reason is Reason.CONFIGURATION
    if blocker is not None:
        advice = _add_history(advice, cause.node, history)
    elif record is not None and (obstacle is None or is_repeated or is_no_longer_accepted):
        # An operator's restart and a rollout reset the count, and may have brought the cure. A record without the
        # incident has not counted it yet.
        is_counted = record.failures > 0 or record.incident is None
        is_retried = is_counted and record.state is not GroupState.FAILED
        advice = _explain_error(advice, failure, is_retried, has_served=history is not None)
        advice = _add_history(advice, start.node, history, record.cause.failed_starts)
    estimates = [p.typical_s - p.elapsed_s for p in progress if p.typical_s is not None]
    is_known = obstacle is None and not advice.action_needed and len(estimates) == len(progress)
    if last_attempt is None and (repetition := snapshot.repetitions.get(incident.name)):
        advice = _choose_advice(advice, obstacle, advise_on_repetition(repetition))
    return Outlook(advice, obstacle, last_attempt, max(estimates) if is_known and max(estimates) > 0 else None)


def _select_explaining_cause(last_attempt: Cause | None, culprit: Cause) -> Cause:
    """Choose between the incident's root cause and the failure of its last attempt.

    Only the first failure of an incident is compared with the logs of all ranks.
    """
    if last_attempt is None:
        return culprit
    is_symptom = last_attempt.is_symptom or is_victim(last_attempt.error)
    return culprit if is_symptom and culprit.error else last_attempt


def _explain_error(advice: Advice, failure: Cause, is_retried: bool, has_served: bool) -> Advice:
    """Add the meaning and the cure of a known error. If no restart can cure it, ask for the operator at once."""
    error = KNOWN_ERRORS.get(failure.error)
    if error is None or (has_served and error is START_REJECTED):
        return advice
    form = "act" if advice.action_needed else "wait"
    values = advice.values
    if is_retried and error.prevents_start and failure.reason in START_FAILURES:
        form = "cannot-start"
        values = values | {"node": failure.node or _ANY_NODE, "component": failure.component}
        commands = tuple(command.format(**values) for command in CANNOT_START.commands)
        advice = replace(advice, action_needed=True, commands=commands, runbook=CANNOT_START.runbook.title)
    cure = error.choose_cure(has_served)[0]
    text = ERROR_ADVICE[form].format(**values, advice=advice.text, meaning=error.meaning[0], cure=cure)
    return replace(advice, text=text, values=values | {"error": error.name, "error_form": form})


def _add_history(advice: Advice, node: str, history: StartHistory | None, failed_starts: int = 0) -> Advice:
    notes = list(start_advice.list_notes(history, failed_starts))
    if not notes:
        return advice
    values = advice.values | {"notes": " ".join(notes)}
    if history is not None:
        values |= {"served_on": node, "changes": history.changes, "compile_dir": history.compile_dir}
    texts = (start_advice.NOTES[note][0].format(**values) for note in notes)
    return replace(advice, text="; ".join((advice.text, *texts)), values=values)


def _choose_advice(usual: Advice, obstacle: Problem | None, for_repetition: Advice) -> Advice:
    """Choose between the usual advice and that for a repeated fault.

    What prevents the restart is more urgent than what prevents the next incident.
    """
    is_general = usual.kind is Reason.REPEATED_FAILURES or not (obstacle or usual.action_needed)
    return for_repetition if is_general and for_repetition.action_needed else usual


def advise_on_repetition(repetition: Repetition) -> Advice:
    cause = repetition.cause
    pattern = repetition.patterns[0].kind
    values = {"incident": repetition.incidents[-1], "pattern": pattern.value}
    return _fill_template(PATTERN_ADVICE[pattern], Reason.REPEATED_FAILURES, cause, values)


def _fill_template(template: AdviceTemplate, kind: Reason, cause: Cause, values: dict[str, str]) -> Advice:
    values = {"node": cause.node or _ANY_NODE, "component": cause.component or "COMPONENT", **values}
    commands = tuple(command.format(**values) for command in template.commands)
    text = template.text.format(**values)
    return Advice(kind, template.action_needed, text, commands, template.runbook.title, values)


def _mark_as_past(cause: Cause, is_first_start: bool) -> Cause:
    """Return a cause that is no obstacle, with a kind whose advice is not to repair it once more."""
    if cause.reason is Reason.NODE_LOST:
        return replace(cause, reason=Reason.RECOVERED)
    # A problem of the host that has also ended a later attempt probably lasts.
    is_over = cause.reason in published_health.PERMANENT_REASONS or (cause.reason in HOST_PROBLEMS and is_first_start)
    is_over = is_over or cause.reason is Reason.MODEL_COLLAPSED
    return replace(cause, reason=Reason.START_FAILED) if is_over else cause


def advise_on_problem(problem: Problem, problems: Sequence[Problem], snapshot: Snapshot) -> Advice:
    """Return the advice for a problem.

    A failed component restarts by itself only if no other problem prevents that.
    """
    cause = problem.cause
    if cause.reason in (Reason.SCALED_DOWN, Reason.WRONG_ANSWERS):
        return create_advice(cause, snapshot, cause.component.removeprefix("rank/").partition("/")[0])
    affected = Affected(problem.interrupts) if problem.interrupts else Affected(cause.component, cause.node)
    obstacle = _find_blocking_problem(affected, problems) if cause.is_failure and not problem.blocks else None
    first = obstacle or problem
    advice = create_advice(first.cause, snapshot, affected.name, has_served=first.history is not None)
    return _add_history(advice, first.cause.node, first.history)


def create_advice(cause: Cause, snapshot: Snapshot, target: str, *, has_served: bool = False) -> Advice:
    """Return the advice for a cause.

    `target`: the group or component that has to serve again. `has_served`: with its settings, on that host.
    """
    if cause.reason is Reason.ETCD_UNAVAILABLE and snapshot.etcd_search.lost_members and not snapshot.etcd_available:
        cause = Cause(Reason.ETCD_MEMBERS_LOST, "", node=", ".join(snapshot.etcd_search.lost_members))
    # Only for a value in etcd, such as a kind of a later version: a test requires advice for the known ones.
    kind = cause.reason if cause.reason in ADVICE else Reason.INTERNAL_ERROR
    is_single = cause.component and not is_group_member(cause.component)
    values = {
        "target": cause.component if is_single else target,
        "etcd": ", ".join(snapshot.names.component_nodes.get(ETCD_COMPONENT, ())) or Message("the hosts", "主机"),
    }
    if variant := find_variant(cause):
        return _fill_template(VARIANTS[variant], kind, cause, values | {"variant": variant})
    advice = _fill_template(ADVICE[kind], kind, cause, values)
    for plan in automatic.plan_replacements(snapshot) if kind is Reason.NODE_LOST else ():
        if plan.old == cause.node and automatic.can_replace_now(plan, snapshot):
            return replace(advice, commands=(f"yrnode replace {plan.old} {plan.new}",))
    if kind is Reason.CONFIGURATION and has_served:
        return _fill_template(NO_LONGER_ACCEPTED, kind, cause, values)
    if kind is Reason.ETCD_FULL and snapshot.shown_rejection is not None:
        return replace(advice, commands=snapshot.shown_rejection.advice)
    return advice


def _find_blocking_problem(affected: Affected, problems: Sequence[Problem]) -> Problem | None:
    blocking = (problem for problem in problems if affected.name in problem.blocks)
    return next((p for p in blocking if not affected.node or p.cause.node in ("", affected.node)), None)


def _find_obstacle(
    affected: Affected, summary: IncidentSummary, problems: Sequence[Problem], snapshot: Snapshot
) -> Problem | None:
    record = None if affected.node else get_group_record(affected.name, snapshot)
    since = (record and record.began_at) or summary.incident.began_at
    if record is not None and record.state is GroupState.FAILED:
        return Problem(published_health.explain_giving_up(record.cause), since)
    if problem := _find_blocking_problem(affected, problems):
        return problem
    if record is not None and record.failures >= published_health.REPEATED_FAILURES:
        message = Message(
            "{} has failed {} times without a stable period",
            "{} 已连续失败 {} 次，其间未能稳定运行",
            affected,
            record.failures,
        )
        first = summary.incident.culprits[0]
        return Problem(Cause(Reason.REPEATED_FAILURES, message, "", first.component, first.node), since)
    stuck = (p for p in problems if p.cause.reason is Reason.START_STUCK)
    if problem := next((p for p in stuck if p.cause.component.startswith(f"rank/{affected}/")), None):
        return problem
    progress = _get_progress(affected, summary, snapshot)
    if _is_slow(progress, affected, summary, snapshot):
        node = _find_slow_node(affected.name, record, snapshot) if record else affected.node
        message = Message(
            "the {0} of {1} takes longer than usual",
            "{1} 的{0}耗时超过平时",
            name_operation(progress.operation),
            affected.name,
        )
        return Problem(Cause(Reason.SLOW_RECOVERY, message, node=node), since)
    return None


def _is_slow(progress: OperationProgress, affected: Affected, summary: IncidentSummary, snapshot: Snapshot) -> bool:
    if progress.operation == "stop":
        return progress.elapsed_s >= SLOW_STOP_S
    if progress.operation == "restart":
        return progress.elapsed_s >= SLOW_STOP_S + SLOW_START_FACTOR * (progress.typical_s or 0.0)
    # The typical time of another group, or of another configuration, is no limit.
    is_measured = bool(affected.node) or affected.name in (summary.incident.origin, *snapshot.start_times.groups)
    return progress.is_slow and is_measured and affected.name not in snapshot.start_times.outdated


def _find_slow_node(group: str, record: GroupRecord, snapshot: Snapshot) -> str:
    done = (record.generation, Phase.READY if record.state is GroupState.RUNNING else Phase.CLEAN)
    reports = snapshot.cluster.phase_reports(group)
    return min((node for node, report in reports.items() if (report.generation, report.phase) != done), default="")


def _get_progress(affected: Affected, summary: IncidentSummary, snapshot: Snapshot) -> OperationProgress:
    """Return the present phase, with the typical time from its beginning to readiness. A backoff counts down to 0."""
    name = affected.name
    times = snapshot.start_times
    typical_s = summary.incident.typical_start_s
    record = None if affected.node else get_group_record(name, snapshot)
    group = snapshot.groups.get(name)
    if record is None:
        component = snapshot.components.get(name) if affected.node == snapshot.node_name else None
        if component is not None and component.state is ComponentState.STARTING:
            return OperationProgress("start", snapshot.now - component.since, times.components.get(name))
        # The phases of components on other nodes are not published, and a router starts after the ranks.
        waits_for_others = summary.merged or summary.incident.lost_node
        return OperationProgress("restart", 0.0 if waits_for_others else summary.duration_s, typical_s)
    typical_s = times.groups.get(name, typical_s)
    if record.incident is None:
        return OperationProgress("stop", 0.0, typical_s)
    since = snapshot.to_monotonic(NodeTime(record.written_by, record.written_at))
    if group is not None:
        # An adopted rank has started before this daemon read the record.
        members = [member for member in snapshot.list_members(group) if not group.must_stop(member)]
        since = min([group.record_read_at, *(m.since for m in members if m.state is ComponentState.STARTING)])
    if record.state is GroupState.RUNNING:
        return OperationProgress("start", snapshot.now - since, typical_s)
    elapsed_s = snapshot.now - since - record.backoff_s
    stop_s = max(elapsed_s, times.stops.get(name, 0.0) - record.backoff_s, 0.0)
    return OperationProgress("stop", elapsed_s, typical_s and stop_s + typical_s)

"""Determine the condition of each group, and of the cache."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from yrnode.explain.incidents.parts import (
    Condition,
    HeadlinePart,
    create_shutdown_part,
    create_unknown_part,
    find_requested_stop,
)
from yrnode.explain.incidents.problems import find_service_failure
from yrnode.model.cause import Reason
from yrnode.model.group import GroupRecord, GroupState, Phase
from yrnode.model.incident import IncidentSummary, Problem
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import phase


def list_phases(group: str, snapshot: Snapshot, faults: Sequence[Problem]) -> dict[str, str]:
    """Return each node's phase in the present generation, `unhealthy` if a rank does not work, or `unknown`.

    `faults`: the problems that interrupt the group.
    """
    record = operator_requests.get_group_record(group, snapshot)
    view = snapshot.groups.get(group)
    reports = dict(snapshot.cluster.phase_reports(group)) if snapshot.cluster_synced else {}
    if view is not None:
        # This node's phase may not be published yet.
        reports[snapshot.node_name] = phase.build_report(view, snapshot)
    # A node publishes `stopping` only after a delay.
    phases = {
        n: (r.phase if record and r.generation == record.generation else Phase.STOPPING).value
        for n, r in reports.items()
    }
    unhealthy = {problem.cause.node: Condition.UNHEALTHY.value for problem in faults}
    nodes = (view or snapshot.group_layouts[group]).nodes or (snapshot.node_name,)
    return {node: unhealthy.get(node) or phases.get(node, Condition.UNKNOWN.value) for node in nodes}


def evaluate_group(
    name: str,
    snapshot: Snapshot,
    problems: Sequence[Problem],
    faults: Sequence[Problem],
    incident: IncidentSummary | None,
) -> HeadlinePart:
    record = operator_requests.get_group_record(name, snapshot)
    phases = list_phases(name, snapshot, faults)
    if record is not None and record.recovery.vacated_nodes:
        phases = {node: phases[node] for node in record.recovery.list_remaining_nodes(phases)}
    if requested := find_requested_stop(name, tuple(phases), snapshot):
        return requested
    if any(operator_requests.is_abandoned(node, snapshot) for node in snapshot.expired_stops if node in phases):
        return HeadlinePart(Condition.UNREACHABLE)
    is_readable = snapshot.cluster_synced or name in snapshot.groups
    if not is_readable and _is_lost_with_etcd(phases, snapshot, problems):
        return HeadlinePart(Condition.UNREACHABLE, snapshot.etcd_status_since)
    if not is_readable or (record is None and not snapshot.records_restored):
        return create_unknown_part("", snapshot)
    if record is None:
        return _evaluate_missing_record(phases, snapshot)
    may_be_over = _may_be_over(name, record, phases, snapshot, problems)
    since = snapshot.now - incident.duration_s if incident else None
    if record.recovery.is_active or (record.recovery.count and record.incident and not may_be_over):
        return HeadlinePart(Condition.RECOVERING, since)
    if record.state is GroupState.FAILED:
        return HeadlinePart(Condition.FAILED, since)
    if incident is not None and not may_be_over:
        return HeadlinePart(Condition.RESTARTING, since)
    return _evaluate_phases(name, record, phases, snapshot, faults)


def _is_lost_with_etcd(nodes: Collection[str], snapshot: Snapshot, problems: Sequence[Problem]) -> bool:
    """Whether a replica on these nodes counts as lost together with etcd.

    While a group of this node fails, an unknown replica on a silent machine would hide the outage.
    """
    lost = set(snapshot.etcd_search.lost_members)
    may_be_cut_off = len(lost) > 1 and lost.issuperset(snapshot.other_nodes)
    return not lost.isdisjoint(nodes) and not may_be_cut_off and any(problem.interrupts for problem in problems)


def _evaluate_missing_record(nodes: Collection[str], snapshot: Snapshot) -> HeadlinePart:
    """Return the condition of a group without a record.

    After a loss of etcd's data, only the group's own nodes could restore it.
    """
    fenced = snapshot.cluster.fences.keys() & nodes
    off = [absence.since for node, absence in snapshot.absent_nodes.items() if node in fenced]
    return HeadlinePart(Condition.UNREACHABLE, min(off)) if off else HeadlinePart(Condition.STARTING)


def _may_be_over(
    name: str, record: GroupRecord, phases: Mapping[str, str], snapshot: Snapshot, problems: Sequence[Problem]
) -> bool:
    """Whether the group may serve again although the incident of its record is still open."""
    values = set(phases.values())
    if not record.incident or values - {Condition.UNKNOWN.value} != {Phase.READY.value}:
        return False
    # Its nodes cannot close it until they follow the replacement of a node.
    if snapshot.cluster.replacements.count > record.replacements:
        return True
    # While it waits for etcd, a node's report, a coupled group or the router's test, an incident stays open.
    is_unreported = not snapshot.cluster_synced or Condition.UNKNOWN.value in values
    coupled_groups = (snapshot.groups.get(name) or snapshot.group_layouts[name]).coupled_groups
    return bool(is_unreported or coupled_groups or find_service_failure(problems))


def _evaluate_phases(
    name: str, record: GroupRecord, phases: Mapping[str, str], snapshot: Snapshot, faults: Sequence[Problem]
) -> HeadlinePart:
    """Return the condition of a group that no incident interrupts, from the phases of its nodes."""
    unknown = [node for node, value in phases.items() if value == Condition.UNKNOWN.value]
    absences = [snapshot.absent_nodes[node] for node in unknown if node in snapshot.absent_nodes]
    lost = [absence.since for absence in absences if name in absence.unreachable_groups]
    # A lost node also stalls the other ranks.
    if not lost and faults:
        return _evaluate_faults(faults, snapshot)
    transient = set(phases.values()) - {Phase.READY.value, Condition.UNHEALTHY.value, Condition.UNKNOWN.value}
    if record.state is GroupState.STOPPING or transient:
        return _evaluate_start(name, record, phases, snapshot)
    if lost:
        return HeadlinePart(Condition.UNREACHABLE, min(lost))
    return create_unknown_part(unknown[0], snapshot) if unknown else _evaluate_lost_ranks(name, record, snapshot)


def _evaluate_faults(faults: Sequence[Problem], snapshot: Snapshot) -> HeadlinePart:
    since = min(snapshot.to_monotonic(problem.since) for problem in faults)
    if any(problem.cause.reason is Reason.ASLEEP for problem in faults):
        return HeadlinePart(Condition.STOPPED, since, Message("asleep", "休眠中"))
    return HeadlinePart(Condition.UNHEALTHY, since)


def _evaluate_lost_ranks(name: str, record: GroupRecord, snapshot: Snapshot) -> HeadlinePart:
    if not record.recovery.losses:
        return HeadlinePart(Condition.READY)
    count = snapshot.group_layouts[name].rank_count
    since = snapshot.to_monotonic(record.recovery.losses[0].at)
    return HeadlinePart(
        Condition.READY,
        since,
        Message(
            "with {0} of {1} ranks", "{1} 个 rank 中有 {0} 个可用", count - len(record.recovery.lost_ranks), count
        ),
    )


def _evaluate_start(name: str, record: GroupRecord, phases: Mapping[str, str], snapshot: Snapshot) -> HeadlinePart:
    """Return the condition of a group without an incident that starts, or restarts on request."""
    since = snapshot.to_monotonic(record.began_at) if record.began_at else None
    reason = record.cause.reason
    is_incomplete = any(n in snapshot.absent_nodes or value == Phase.STOPPED.value for n, value in phases.items())
    is_ending = snapshot.shutting_down or _is_writer_ending(name, record, snapshot)
    if reason is Reason.SHUTDOWN and (is_incomplete or is_ending):
        return create_shutdown_part(record.written_by, since)
    if snapshot.shutting_down and snapshot.node_name in phases:
        # The record still has the cause of the last start.
        return create_shutdown_part(snapshot.node_name)
    if reason in (Reason.START, Reason.SHUTDOWN):
        return HeadlinePart(Condition.STARTING)
    if reason in (Reason.OPERATOR, Reason.COUPLED):
        return HeadlinePart(Condition.RESTARTING, since, _find_start_request(name, record, snapshot))
    # The cause of an incident that is over does not explain this start.
    return HeadlinePart(Condition.RESTARTING)


def _find_start_request(name: str, record: GroupRecord, snapshot: Snapshot) -> str:
    """Describe the command that the start follows. After a stop or a drain, the record still has that cause."""
    requests = map(snapshot.operator_requests.get, (name, *record.nodes))
    starts = [request for request in requests if request and request.reason.startswith("start ")]
    is_after_stop = record.cause.message.startswith(("stop ", "drain "))
    return max(starts, key=lambda r: r.requested_at).reason if starts and is_after_stop else record.cause.message


def _is_writer_ending(name: str, record: GroupRecord, snapshot: Snapshot) -> bool:
    """Whether the other node that has written the record of a shutdown still stops its ranks."""
    writer = snapshot.cluster.nodes.get(record.written_by)
    report = snapshot.cluster.phase_reports(name).get(record.written_by)
    if writer is None or report is None or record.written_by == snapshot.node_name:
        return False
    # Its record may arrive before its health.
    return writer.health.shutting_down or report.generation < record.generation


def evaluate_cache(name: str, snapshot: Snapshot, incident: IncidentSummary | None) -> HeadlinePart:
    """Return the condition of the cache. Workers also stop and start alone, so the phases of the nodes count."""
    record = operator_requests.get_group_record(name, snapshot)
    phases = list_phases(name, snapshot, ())
    if record is not None and record.state is GroupState.FAILED:
        return HeadlinePart(Condition.FAILED)
    if incident is not None:
        return HeadlinePart(Condition.RESTARTING)
    values = {value for node, value in phases.items() if node not in snapshot.cluster.fences}
    if values & {Phase.STARTING.value, Phase.STOPPING.value, Phase.CLEAN.value}:
        return HeadlinePart(Condition.STARTING)
    if Condition.UNKNOWN.value in values:
        return HeadlinePart(Condition.UNKNOWN)
    return HeadlinePart(Condition(values.pop()) if len(values) == 1 else Condition.UNHEALTHY)

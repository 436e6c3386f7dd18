"""Find the culprit of a group's incident in the reports of all nodes.

The node that notices a fault first often sees only a victim, because the ranks of a group fail together. So:

1. Symptoms, such as a timeout or a lost peer in the log, count only if nothing else was reported.
2. A failed check counts only if no rank has an error of its own in its log.
3. The candidates are the faults that may have been the first, after a correction of the clocks.
4. A node is preferred to a component, a fault that no other rank can cause, such as a kill, to an error in the log,
   and that to an exit without one.
5. If several candidates remain, all are named.

A lost machine comes first, then a host on which independent components were killed at once, and then a component.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from yrnode.explain.incidents import fault_reports
from yrnode.model.cause import Cause, Reason
from yrnode.model.derived import derive_once
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupRecord
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import Certainty, FaultReport, Incident
from yrnode.model.known_errors import is_victim
from yrnode.model.message import Message, join_messages
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record

SIMULTANEOUS_S = 0.5
"""The order of faults on different nodes is not known if they are closer than this."""
MAX_CULPRITS = 4


def finalize_incident(group: GroupView, snapshot: Snapshot) -> Incident | None:
    """Return the incident for the record that starts the group. All of its nodes have reported by then."""
    incident = group.record.incident
    if incident is None or incident.origin != group.name:
        return incident
    return replace(find_culprits(incident, snapshot), is_final=True)


def add_late_faults(incident: Incident, snapshot: Snapshot) -> Incident:
    """Return a final incident with the causes that this node has found only after its reports."""
    for late in snapshot.late_faults.values() if incident.is_final else ():
        if late.incident == incident.name or (not late.incident and late.report.at == incident.began_at):
            incident = _add_late_cause(incident, late.report.cause)
    return incident


def _add_late_cause(incident: Incident, cause: Cause) -> Incident:
    known = incident.culprits
    is_explained = any(not c.is_symptom and fault_reports.is_explained(c) for c in known)
    if cause.error and not cause.is_symptom and not is_explained:
        return replace(incident, culprits=(cause,), certainty=Certainty.CERTAIN)
    culprits = (cause if c.culprit == cause.culprit and not c.error else c for c in known)
    return replace(incident, culprits=tuple(culprits))


def list_records(incident: Incident, snapshot: Snapshot) -> dict[str, GroupRecord]:
    """Return the records of the groups that belong to the incident."""
    return dict(_index_records(snapshot).get(incident.name, ()))


@derive_once
def _index_records(snapshot: Snapshot) -> dict[str, list[tuple[str, GroupRecord]]]:
    """Return the names and records of the groups, by their incident."""
    records = {name: get_group_record(name, snapshot) for name in (*snapshot.groups, *snapshot.cluster.records)}
    return group_pairs((r.incident.name, (name, r)) for name, r in records.items() if r and r.incident)


def find_culprits(incident: Incident, snapshot: Snapshot) -> Incident:
    """Return the incident with the culprits that follow from the reports so far."""
    if incident.is_final:
        return incident
    records = list_records(incident, snapshot).items()
    reports = [report for group, record in records for report in _collect_reports(group, record, snapshot)]
    found = apply_reports(incident, reports, snapshot)
    return incident if has_only_victim(incident) and found.culprits[0].is_symptom else found


def has_only_victim(incident: Incident) -> bool:
    """Whether the reports have shown only an error that another rank causes."""
    first = incident.culprits[0]
    return incident.certainty is Certainty.UNKNOWN and first.is_symptom and is_victim(first.error)


def _collect_reports(group: str, record: GroupRecord, snapshot: Snapshot) -> Iterable[FaultReport]:
    if group in snapshot.groups:
        yield from fault_reports.list_reports(snapshot.groups[group], snapshot)
    for node, report in snapshot.cluster.phase_reports(group).items():
        if node != snapshot.node_name and report.generation == record.generation:
            yield from report.ended
    for node in record.nodes:
        absence = snapshot.absent_nodes.get(node)
        if absence and group in absence.unreachable_groups and not absence.has_answered:
            yield fault_reports.create_absence_report(node, absence, snapshot)


def apply_reports(incident: Incident, reports: Sequence[FaultReport], snapshot: Snapshot) -> Incident:
    """Return the incident with the culprits and the beginning that these reports show."""
    if not reports:
        return incident
    candidates = _select_first(_select_by_error(reports), snapshot)
    nodes = [report for report in candidates if not report.cause.component]
    independent = [report for report in candidates if fault_reports.is_independent(report.cause)]
    with_error = [report for report in candidates if report.cause.error and not report.cause.is_symptom]
    chosen = nodes or independent or with_error or candidates
    # Of the reports about a node, its own one counts. A lost machine also refuses connections while it boots.
    chosen = sorted(chosen, key=lambda r: (r.at.node == r.cause.node, r.cause.reason is Reason.NODE_LOST))
    by_culprit = {report.cause.culprit: report.cause for report in chosen}
    culprits = tuple(by_culprit[name] for name in sorted(by_culprit))[:MAX_CULPRITS]
    layout = snapshot.group_layouts.get(incident.origin)
    if any(report.cause.node in snapshot.absent_nodes for report in nodes):
        certainty = Certainty.PROBABLE
    elif culprits[0].is_symptom:
        culprits = culprits[:1]
        certainty = Certainty.CERTAIN if layout and layout.rank_count == len(layout.nodes) == 1 else Certainty.UNKNOWN
    elif not (nodes or independent or with_error or snapshot.cluster_synced) and layout and len(layout.nodes) > 1:
        # The reports of the other nodes cannot be read.
        certainty = Certainty.UNKNOWN
    elif nodes or independent or len(culprits) == 1:
        certainty = Certainty.CERTAIN
    else:
        certainty = Certainty.AMBIGUOUS if len(by_culprit) <= MAX_CULPRITS else Certainty.UNKNOWN
    began_at = min((incident.began_at, *(report.at for report in candidates)), key=snapshot.to_monotonic)
    return replace(incident, began_at=began_at, culprits=culprits, certainty=certainty)


def _select_by_error(reports: Sequence[FaultReport]) -> Sequence[FaultReport]:
    """Return the reports that may be the cause, whatever their order in time."""
    suspects = [report for report in reports if not report.cause.is_symptom]
    if any(report.cause.error for report in suspects):
        return [r for r in suspects if r.cause.error or r.cause.reason not in fault_reports.FAILED_CHECKS]
    return suspects or reports


def _select_first(reports: Sequence[FaultReport], snapshot: Snapshot) -> list[FaultReport]:
    """Return the reports that no other one is known to precede."""

    def get_clock(report: FaultReport) -> str:
        return snapshot.node_name if report.at.node in snapshot.clock_offsets else report.at.node

    def get_time(report: FaultReport) -> float:
        return report.at.wall - snapshot.clock_offsets.get(report.at.node, 0.0)

    first = {get_clock(report): get_time(report) for report in sorted(reports, key=get_time, reverse=True)}
    return [r for r in reports if get_time(r) - r.uncertainty_s < first[get_clock(r)] + SIMULTANEOUS_S]


def describe_culprits(incident: Incident) -> str:
    """Describe the incident's root cause, such as "rank/serve/1 on b was killed by SIGKILL"."""
    separator = Message(", or ", "，或 ") if incident.certainty is Certainty.AMBIGUOUS else Message(", and ", "，且 ")
    text = join_messages(separator, (cause.describe() for cause in incident.culprits))
    match incident.certainty:
        case Certainty.PROBABLE:
            return Message("probably {}", "{}（尚未确认）", text)
        case Certainty.AMBIGUOUS:
            return Message("one of these came first: {}", "故障源为以下之一：{}", text)
        case Certainty.UNKNOWN:
            return Message(
                "{}; any rank of the group may have caused that",
                "{}；组内任一 rank 都可能是故障源",
                incident.culprits[0].describe(),
            )
    return text

"""Add incidents and fault reports to the writes that were decided, and decide the writes that change only these."""

from __future__ import annotations

from dataclasses import replace

from yrnode.explain.incidents import culprit, fault_reports, group_incident
from yrnode.model.action import Action, PublishPhase, WriteRecords
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupOperation, GroupRecord
from yrnode.model.incident import Incident
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import protocol
from yrnode.policy.components import phase
from yrnode.policy.group import coupling, decision


def complete_action(action: WriteRecords | PublishPhase, snapshot: Snapshot) -> Action:
    group = snapshot.groups[action.name]
    if isinstance(action, PublishPhase):
        return replace(action, report=replace(action.report, ended=fault_reports.list_needed(group, snapshot)))
    incident = _find_incident(action, group, snapshot)
    if incident is None:
        return action
    coupled = {name: _join_incident(other, group.name, incident) for name, other in action.coupled_records.items()}
    return replace(action, record=replace(action.record, incident=incident), coupled_records=coupled)


def _find_incident(action: WriteRecords, group: GroupView, snapshot: Snapshot) -> Incident | None:
    """Return the incident for a record that is about to be written.

    None leaves the record as it was decided, with the incident of the previous one.
    """
    match action.operation:
        case GroupOperation.RESTART | GroupOperation.FAIL:
            cause = action.record.cause
            overdue = group_incident.explain_overdue(group, action.coupled_records.values(), cause)
            inherited = overdue or group_incident.inherit_incident(group, cause)
            return inherited or group_incident.create_incident(group, cause, snapshot)
        case GroupOperation.RECOVER:
            return group_incident.follow_recovery(group, action.record.recovery, snapshot)
        case GroupOperation.START:
            return culprit.finalize_incident(group, snapshot)
    return None


def _join_incident(record: GroupRecord, first: str, incident: Incident) -> GroupRecord:
    """Add the incident to the record of a coupled group, unless that has an incident of its own."""
    own = record.incident if record.incident and record.incident.name != incident.name else None
    cause = coupling.create_cause(first, incident.name, record.cause.failed_starts)
    return replace(record, cause=cause, incident=own or incident)


def decide_action(group: GroupView, snapshot: Snapshot) -> WriteRecords | PublishPhase | None:
    """Open, correct or close a group's incident, or publish the same phase with other faults.

    It is called for a group without another action.
    """
    action = group_incident.decide_correction(group, snapshot) or group_incident.decide_close(group, snapshot)
    action = action or group_incident.decide_open(group, snapshot)
    if action is not None and not protocol.describe_mismatch(snapshot):
        return action if decision.may_write(group, snapshot) else None
    published = snapshot.cluster.phase_reports(group.name).get(snapshot.node_name)
    ended = fault_reports.list_needed(group, snapshot)
    if published is None or published.ended == ended or not decision.may_write(group, snapshot):
        return None
    report = phase.build_report(group, snapshot)
    is_same_phase = phase.is_published(group, report, snapshot)
    return PublishPhase(group.name, replace(report, ended=ended)) if is_same_phase else None

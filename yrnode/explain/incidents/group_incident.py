"""Decide when the incident of a group begins and ends. In between, each new generation inherits it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from yrnode.explain.incidents import culprit
from yrnode.explain.incidents.parts import find_requested_stop
from yrnode.explain.status.operation_progress import SLOW_START_FACTOR
from yrnode.explain.status.requests_in_flight import count_lost_requests
from yrnode.model.action import WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupKind, GroupOperation, GroupRecord, GroupState, Phase
from yrnode.model.incident import Affected, Certainty, Incident, NodeTime
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import format_time_span
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.policy.cluster.operator_requests import is_paused
from yrnode.policy.cluster.writes import write_records
from yrnode.policy.components import routers
from yrnode.policy.revisions.withdrawal import is_serving
from yrnode.policy.routing import route

OVERDUE_MARGIN_S = 60.0
ROUTING_TIMEOUT_S = 10.0
"""A group that has been ready for this long serves again. If the router lacks it, that is another problem."""


def create_incident(group: GroupView, cause: Cause, snapshot: Snapshot) -> Incident | None:
    """Return the incident that begins with the group's next generation. A requested restart is none."""
    follows_failure = cause.reason is Reason.WORKER_RESTARTED and snapshot.components[cause.component].last_fault
    if not cause.is_problem and not follows_failure:
        return None
    has_ranks = group.kind is GroupKind.SERVING and group.record.state is GroupState.RUNNING
    may_be_victim = has_ranks and cause.component in ("", *group.members)
    name = f"{group.name}/{group.record.generation + 1}"
    typical_s = snapshot.start_times.groups.get(group.name)
    absence = snapshot.absent_nodes.get(cause.node)
    began_at = snapshot.to_node_time(absence.since - LEASE_TTL_S if absence else snapshot.now)
    incident = Incident(name, began_at, (cause,), is_final=not may_be_victim)
    at = min(map(snapshot.to_monotonic, (began_at, *(report.at for report in group.ended))))
    roles = [Affected(name) for name in (group.name, *group.coupled_groups)]
    has_served = has_ranks and any(member.ready_at is not None for member in snapshot.list_members(group))
    in_flight = count_lost_requests(roles, at, snapshot) if has_served else 0
    return replace(incident, typical_start_s=typical_s and min(typical_s, DAY_S), in_flight=in_flight)


def decide_open(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Open an incident for a planned outage that far outlasts the time that was announced for it."""
    record = group.record
    typical_s = snapshot.start_times.groups.get(group.name)
    if record.incident or not record.began_at or typical_s is None or not _is_planned_outage(group, snapshot):
        return None
    # A group that was stopped is announced anew when it is started.
    requests = filter(None, map(snapshot.operator_requests.get, (group.name, *group.nodes)))
    times = record.began_at, *(NodeTime(request.requested_by, request.requested_at) for request in requests)
    # A new daemon may adopt ranks as starting that have served for a long time.
    since = max(snapshot.etcd_status_since, snapshot.resumed_at, *map(snapshot.to_monotonic, times))
    if snapshot.now - since < SLOW_START_FACTOR * typical_s + OVERDUE_MARGIN_S:
        return None
    announced = format_time_span(max(1, typical_s))
    message = Message(
        "the planned restart of {} takes much longer than the announced {}",
        "{} 的计划内重启远超预计的 {}",
        group.name,
        announced,
    )
    cause = Cause(Reason.SLOW_RECOVERY, message, record.cause.message)
    own = Incident(f"{group.name}/{record.generation}", snapshot.to_node_time(since), (cause,), in_flight=0)
    joined = (s.record.incident for s in snapshot.cluster.records.values() if s.record.began_at == record.began_at)
    record = replace(record, incident=next(filter(None, joined), own))
    return write_records(GroupOperation.OPEN_INCIDENT, group, cause, record, snapshot)


def decide_correction(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Add a cause to the group's final incident that this node has found too late for its reports."""
    known = group.record.incident
    if known is None or (incident := culprit.add_late_faults(known, snapshot)) == known:
        return None
    record = replace(group.record, incident=incident)
    return write_records(GroupOperation.CORRECT_INCIDENT, group, incident.culprits[0], record, snapshot)


def _is_planned_outage(group: GroupView, snapshot: Snapshot) -> bool:
    record = group.record
    if group.kind is GroupKind.CACHE or record.cause.reason not in (Reason.OPERATOR, Reason.COUPLED):
        return False
    is_starting = any(member.state not in PAST_STARTUP for member in snapshot.list_members(group))
    if not is_starting or record.recovery.count or not group.should_run:
        return False
    is_held = find_requested_stop(group.name, group.nodes, snapshot) or is_paused(group.name, snapshot)
    return not is_held and not any(is_serving(name, snapshot) for name in snapshot.router_layout.get_pool(group.name))


def explain_overdue(group: GroupView, records: Iterable[GroupRecord], cause: Cause) -> Incident | None:
    """Return the incident that only the time had opened, with the failure that now ends its start."""
    incidents = (record.incident for record in (group.record, *records) if record.incident)
    overdue = next((found for found in incidents if found.culprits[0].reason is Reason.SLOW_RECOVERY), None)
    if overdue is None or not cause.is_problem:
        return None
    may_be_victim = group.record.state is GroupState.RUNNING and cause.component in ("", *group.members)
    return replace(overdue, culprits=(cause,), is_final=not may_be_victim)


def inherit_incident(group: GroupView, cause: Cause) -> Incident | None:
    """Return the open incident for the next generation. The reports may still name a culprit after an exception,
    and after a failed start if only victims are known."""
    incident = group.record.incident
    recovery = group.record.recovery
    if incident is None:
        return None
    is_open = (
        incident.origin == group.name and cause.reason is Reason.START_FAILED and culprit.has_only_victim(incident)
    )
    is_open = is_open or (recovery.is_active and not recovery.ranks_to_remove)
    return replace(incident, is_final=False) if is_open else incident


def follow_recovery(group: GroupView, recovery: EngineRecovery, snapshot: Snapshot) -> Incident | None:
    """Return the incident for a step of a recovery inside the engines: `serve/5.1` is the first of generation 5."""
    incident = group.record.incident
    if recovery.cause is None:
        return incident
    losses = tuple(loss.cause for loss in recovery.losses[recovery.recovered_loss_count :])[: culprit.MAX_CULPRITS]
    if incident is None or not group.record.recovery.is_active:
        name = f"{group.name}/{group.record.generation}.{recovery.count}"
        incident = Incident(name, snapshot.to_node_time(snapshot.now), (recovery.cause,), Certainty.UNKNOWN)
    return replace(incident, culprits=losses, certainty=Certainty.CERTAIN) if losses else incident


def decide_close(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Close the incident when the group serves again, or when an operator has stopped it."""
    incident = group.record.incident
    is_running = group.record.state is GroupState.RUNNING
    if incident is None:
        return None
    is_stopped = group.stop_cause is not None and group.stop_cause.reason is Reason.OPERATOR
    if not (_serves_again(group, snapshot) if is_running else is_stopped):
        return None
    if is_running and _is_needed_by_coupled_group(group, incident, snapshot):
        return None
    cause = Cause(Reason.RECOVERED, Message("{} is over", "{} 已结束", incident.name))
    return write_records(GroupOperation.CLOSE_INCIDENT, group, cause, replace(group.record, incident=None), snapshot)


def _is_needed_by_coupled_group(group: GroupView, incident: Incident, snapshot: Snapshot) -> bool:
    """Whether a coupled group still needs the incident in this group's record.

    The origin needs the reports of the other groups until it starts. They then need its final culprit.
    """
    records = culprit.list_records(incident, snapshot)
    if incident.origin == group.name:
        return len(records) > 1
    origin = records.get(incident.origin)
    # After an error in finding the culprit, the origin has started without a final one.
    return origin is not None and origin.needs_reports and origin.state is not GroupState.RUNNING


def _serves_again(group: GroupView, snapshot: Snapshot) -> bool:
    if group.kind is GroupKind.CACHE:
        # The cache also works without the workers that are stopped or absent.
        final = {(group.record.generation, phase) for phase in (Phase.READY, Phase.STOPPED)}
        reports = snapshot.cluster.phase_reports(group.name)
        phases = {(reports[node].generation, reports[node].phase) for node in group.nodes if node in reports}
        return bool(phases) and phases <= final
    if group.ready_since is None:
        return False
    if group.name in snapshot.router_layout.groups and route.has_failed(snapshot):
        return False
    present = routers.list_present_routers(snapshot).values()
    is_routed = any(group.name in (router.health.routed_groups or ()) for router in present)
    is_late = snapshot.now - group.ready_since >= ROUTING_TIMEOUT_S
    return is_routed or is_late or group.name not in snapshot.router_layout.groups

"""List the open incidents of the whole cluster, one for each event."""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import replace

from yrnode.explain.incidents import culprit, fault_reports, group_incident
from yrnode.explain.status.requests_in_flight import count_lost_requests
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupState
from yrnode.model.incident import Affected, Incident, IncidentSummary
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import RUNNING, ComponentState
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message
from yrnode.model.relay_losses import CRASH_SERIES_S, RelayCrash
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.relay_state import list_poison_requests

_MAX_STOP_S = 30.0
"""The processes of a relay that has failed are killed within this time."""


def list_open_incidents(snapshot: Snapshot) -> list[IncidentSummary]:
    """Return the open incidents of the cluster.

    Incidents with the same node or worker as their culprit are one. That of a group gives it its name.
    """
    summaries: dict[str, IncidentSummary] = {}
    for incident, affected in (*_find_group_incidents(snapshot), *_find_component_incidents(snapshot)):
        key = _identify_event(incident, summaries)
        duration_s = snapshot.now - snapshot.to_monotonic(incident.began_at)
        first = summaries.get(key) or IncidentSummary(incident, (), duration_s)
        merged = first.merged if incident.name == first.incident.name else (*first.merged, incident.name)
        summaries[key] = replace(first, affected=(*first.affected, affected), merged=merged)
    requests = {request.incident: str(request) for request in list_poison_requests(snapshot)} if summaries else {}
    return [replace(each, deadly_request=requests.get(each.incident.name, "")) for each in summaries.values()]


def _identify_event(incident: Incident, known: Container[str]) -> str:
    """Return the node or the single component that has caused the incident, or else its name."""
    cause = incident.culprits[0]
    if not cause.node or "/" in cause.component:
        return incident.name
    # A worker kills itself, or fails its checks, after its node was cut off.
    return cause.node if not cause.component or cause.node in known else cause.culprit


def _find_group_incidents(snapshot: Snapshot) -> Iterator[tuple[Incident, Affected]]:
    found: dict[str, Incident] = {}
    for name in sorted({*snapshot.groups, *(snapshot.group_layouts if snapshot.cluster_synced else ())}):
        record = get_group_record(name, snapshot)
        group = snapshot.groups.get(name)
        if incident := (record and record.incident) or (group and _preview_incident(group, snapshot)):
            found[name] = incident
    for name, incident in sorted(found.items(), key=lambda item: item[0] != item[1].origin):
        # A coupled group has only a copy, without the final culprit.
        original = found.get(incident.origin, incident)
        yield (
            culprit.find_culprits(original if original.name == incident.name else incident, snapshot),
            Affected(name),
        )


def _preview_incident(group: GroupView, snapshot: Snapshot) -> Incident | None:
    """Return the incident of a fault on this node whose record is not written yet, as during an outage of etcd."""
    if not group.ended or not group.should_run or group.record.state is not GroupState.RUNNING:
        return None
    reports = fault_reports.list_reports(group, snapshot)
    incident = group_incident.create_incident(group, reports[0].cause, snapshot) if reports else None
    return incident and culprit.apply_reports(incident, reports, snapshot)


def _find_component_incidents(snapshot: Snapshot) -> Iterator[tuple[Incident, Affected]]:
    found = [
        (incident, Affected(name, snapshot.node_name)) for name, incident in snapshot.component_incidents.items()
    ]
    for node, registration in snapshot.cluster.nodes.items() if snapshot.cluster_synced else ():
        if registration.health.incidents and node != snapshot.node_name:
            found += [(item.incident, Affected(item.component, node)) for item in registration.health.incidents]
    yield from sorted(found, key=lambda item: item[1].node)


def update_component_incidents(snapshot: Snapshot, next_number: int) -> dict[str, Incident]:
    """Return the incidents of the components that restart alone. `next_number`: that of the next event."""
    incidents: dict[str, Incident] = {}
    for name, component in snapshot.components.items():
        incident = snapshot.component_incidents.get(name)
        if incident is None or not incident.interrupts:
            if crashes := _list_crashes(component, snapshot):
                incidents[name] = _describe_crashes(name, crashes, snapshot, next_number)
                next_number += incident is None
                continue
            incident = None
        fault = component.last_fault
        is_untested = name == ROUTER and incident is not None and snapshot.escalation.failing_since
        is_over = component.state is ComponentState.READY and not is_untested
        if component.spec.group or not component.should_run or is_over:
            continue
        if incident is None and fault is not None and _has_failed(component):
            typical_s = snapshot.start_times.components.get(name)
            incident = Incident(f"{snapshot.node_name}/{next_number}", fault.at, (fault.cause,))
            roles = [Affected(name, snapshot.node_name)]
            count = count_lost_requests(
                roles, snapshot.to_monotonic(fault.at), snapshot, snapshot.holds_router_address
            )
            incident = replace(incident, typical_start_s=typical_s and min(typical_s, DAY_S), in_flight=count)
            next_number += 1
        if incident is not None and fault is not None and fault.at == incident.began_at:
            incident = replace(incident, culprits=(fault_reports.attribute_to_host(fault, snapshot).cause,))
        if incident is not None:
            incidents[name] = incident
    return incidents


def _list_crashes(component: ComponentView, snapshot: Snapshot) -> list[RelayCrash]:
    """Return the present series of a relay's dead processes, but for those that a fault of the relay explains."""
    series = snapshot.relay_crashes
    if not (series and component.spec.is_relay) or snapshot.now - series[-1].found_at > CRASH_SERIES_S:
        return []
    if component.state is not ComponentState.READY or component.exit_cause is not None:
        return []
    failed_at = component.last_fault.at.wall if component.last_fault else 0.0
    return [each for each in series if each.instance == component.instance or failed_at < each.ended_at - _MAX_STOP_S]


def _describe_crashes(component: str, crashes: list[RelayCrash], snapshot: Snapshot, number: int) -> Incident:
    lost = sum(crash.lost for crash in crashes)
    message = Message("had a process that died (lost requests: {})", "有一个进程异常退出（丢失的请求：{}）", lost)
    cause = Cause(Reason.RELAY_CRASHED, message, "", component, snapshot.node_name)
    new = Incident(f"{snapshot.node_name}/{number}", snapshot.to_node_time(crashes[0].found_at), (cause,))
    return replace(snapshot.component_incidents.get(component, new), culprits=(cause,), in_flight=lost)


def _has_failed(component: ComponentView) -> bool:
    is_down = component.state not in RUNNING and component.restart_request is None
    return is_down and component.stop_cause is not None and component.stop_cause.is_problem

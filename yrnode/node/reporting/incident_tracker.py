"""Follow the incidents of the cluster, and emit the events that are their history on this node."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace

from yrnode.explain.incidents import address_holders, history, lost_machines, open_incidents
from yrnode.explain.incidents.culprit import add_late_faults, describe_culprits
from yrnode.explain.incidents.neighbours import is_needed_for_repetitions
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.repetition import find_repetitions
from yrnode.explain.incidents.routers import list_unrouted_nodes
from yrnode.explain.incidents.unreachable_ranks import update_unreachable_times
from yrnode.explain.status import restart_timing
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.event import Event, EventType
from yrnode.model.incident import Affected, IncidentSummary
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import format_time_span
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.telemetry.events import EventLog

MAX_KEPT_EVENTS = 1000
"""How many events are kept for the search for repetitions. An incident has about five."""
MAX_KEPT_CLOSED = 32
"""How many closed incidents are kept for a cause that is found late."""
MANY_INCIDENTS = 8
SEARCH_PERIOD_S = 10.0
"""While more than `MANY_INCIDENTS` are open, nearly every reconcile has an event, so the search has this period."""


class IncidentTracker:
    """Continues with the incidents that were open when the previous daemon ended."""

    def __init__(self, node_state: NodeState, events: EventLog) -> None:
        self._node_state = node_state
        self._events = events
        self._open: dict[str, IncidentSummary] = {}
        self._closed: deque[IncidentSummary] = deque(maxlen=MAX_KEPT_CLOSED)
        self._merged: set[str] = set()
        self._recovering: set[str] = set()
        """The incidents whose group recovers inside its engines."""
        self._timelines = restart_timing.Timelines()
        self._phases: dict[str, dict[str, float]] = {}
        """By incident: the monotonic times of the phases that are not those of a restart."""
        self._kept: deque[Event] = deque(maxlen=MAX_KEPT_EVENTS)
        self._last_seq = 0
        self._is_search_due = True
        self._searched_at = -math.inf
        self._last_seen: dict[str, NodeRegistration] = {}
        self._ended_losses: dict[str, tuple[str, float]] = {}
        """By node: the name of its last incident, which the witness may still publish, and its end."""
        with node_state.catch("earlier incidents"):
            self._open = history.list_unclosed(events.list_events_after(0))
            self._kept.extend(events.read_earlier_events(MAX_KEPT_EVENTS, is_needed_for_repetitions))
        node_state.lost_machines = {s.incident.lost_node: s for s in self._open.values() if s.incident.lost_node}
        node_state.component_incidents = {
            affected.name: summary.incident
            for summary in self._open.values()
            for affected in summary.affected
            if affected.node == node_state.node_name == summary.incident.origin and not summary.incident.lost_node
        }

    def update_incidents(self, snapshot: Snapshot) -> list[restart_timing.RestartStep]:
        """Update the incidents, and return the phases of restarts that were reached since the previous reconcile."""
        state = self._node_state
        state.component_incidents = open_incidents.update_component_incidents(snapshot, self._events.last_seq + 1)
        unrouted = list_unrouted_nodes(snapshot)
        state.unrouted_since = {node: state.unrouted_since.get(node, snapshot.now) for node in unrouted}
        state.unreachable_since = update_unreachable_times(snapshot)
        state.address_fault_since = address_holders.update_fault_time(snapshot)
        if state.component_incidents != snapshot.component_incidents:
            snapshot = replace(snapshot, component_incidents=state.component_incidents)
        incidents = open_incidents.list_open_incidents(snapshot)
        snapshot = self._follow_losses(incidents, snapshot)
        current = {summary.incident.name: summary for summary in lost_machines.merge_losses(incidents, snapshot)}
        for name, summary in current.items():
            if name not in self._merged:
                self._record_open(name, summary, snapshot)
        self._timelines, steps = restart_timing.track_restarts(self._timelines, snapshot)
        self._record_engine_recoveries(snapshot)
        for name in [name for name in self._open if name not in current]:
            self._close(name, snapshot)
        self._correct_closed(snapshot)
        if not current:
            self._merged.clear()
        beginnings = (summary.incident.began_at for summary in self._open.values())
        state.converted_times = {time: snapshot.to_monotonic(time) for time in beginnings}
        self._update_repetitions(snapshot)
        return steps

    def _follow_losses(self, incidents: list[IncidentSummary], snapshot: Snapshot) -> Snapshot:
        """Return the snapshot with the machines that are lost now."""
        self._last_seen.update(snapshot.cluster.nodes)
        found = list(lost_machines.list_published_losses(snapshot))
        if snapshot.absent_nodes or snapshot.etcd_search.lost_members:
            new = lost_machines.find_new_losses(self._last_seen, incidents, snapshot)
            found[:0] = (self._begin_after_previous(loss, snapshot) for loss in new)
        ended = {name for name, _ in self._ended_losses.values()}
        losses = {s.incident.lost_node: s for s in found if s.incident.name not in ended}
        losses |= snapshot.lost_machines
        if not losses:
            return snapshot
        snapshot = replace(snapshot, lost_machines=dict(losses))
        overview = build_overview(snapshot)
        for node, loss in snapshot.lost_machines.items():
            phases = self._phases.get(loss.incident.name, {})
            if snapshot.cluster_synced and lost_machines.find_successor(node, snapshot) in snapshot.cluster.nodes:
                phases.setdefault("machine-present", snapshot.now)
            # A later fault of a role that has served again is another incident.
            if roles := lost_machines.list_missing_roles(node, overview.groups, overview.routers, snapshot):
                losses[node] = replace(loss, affected=roles)
            elif losses.pop(node).incident.name in self._open:
                self._ended_losses[node] = loss.incident.name, snapshot.now
        self._node_state.lost_machines = losses
        return replace(snapshot, lost_machines=losses)

    def _begin_after_previous(self, loss: IncidentSummary, snapshot: Snapshot) -> IncidentSummary:
        """Let a repeated loss of a machine begin now, if its previous incident has ended since.

        A machine that is still dead is needed again when an operator starts its group.
        """
        _, ended_at = self._ended_losses.get(loss.incident.lost_node, ("", -math.inf))
        if ended_at <= snapshot.to_monotonic(loss.incident.began_at):
            return loss
        return replace(
            loss, incident=replace(loss.incident, began_at=snapshot.to_node_time(snapshot.now), in_flight=0)
        )

    def _update_repetitions(self, snapshot: Snapshot) -> None:
        """Search for repeated faults again after an event about an incident, so the status has nothing to compute."""
        new = [
            e for e in self._events.list_events_after(self._last_seq) if is_needed_for_repetitions(e.target, e.type)
        ]
        self._kept.extend(new)
        self._last_seq = self._events.last_seq
        self._is_search_due |= any(event.incident or event.type is EventType.SYSTEM_DETAIL for event in new)
        is_postponed = len(self._open) > MANY_INCIDENTS and snapshot.now - self._searched_at < SEARCH_PERIOD_S
        if self._is_search_due and not is_postponed:
            self._is_search_due, self._searched_at = False, snapshot.now
            self._node_state.repetitions = find_repetitions(list(self._kept), snapshot)

    def _record_open(self, name: str, summary: IncidentSummary, snapshot: Snapshot) -> None:
        known = self._open.get(name)
        affected = [*(known.affected if known else ()), *summary.affected]
        for other in summary.merged:
            self._merged.add(other)
            self._phases.pop(other, None)
            if merged := self._open.pop(other, None):
                affected += merged.affected
                cause = Cause(Reason.GROUP, Message("it is a part of {}", "属于故障 {}", name))
                self._events.emit(other, EventType.INCIDENT_MERGED, cause, incident=merged)
        parts = tuple(dict.fromkeys((*(known.merged if known else ()), *summary.merged)))
        request = summary.deadly_request or (known.deadly_request if known else "")
        summary = replace(summary, affected=tuple(dict.fromkeys(affected)), merged=parts, deadly_request=request)
        self._open[name] = summary
        first = summary.incident.culprits[0]
        text = describe_culprits(summary.incident)
        if known is None:
            self._phases[name] = (
                {} if summary.incident.lost_node == snapshot.node_name else {"detected": snapshot.now}
            )
        has_new_detail = known is not None and first.detail and not known.incident.culprits[0].detail
        if known is None or describe_culprits(known.incident) != text or has_new_detail:
            event = EventType.INCIDENT_CORRECTED if known else EventType.INCIDENT_OPENED
            self._events.emit(name, event, Cause(first.reason, text, first.detail), incident=summary)

    def _correct_closed(self, snapshot: Snapshot) -> None:
        """Add the causes that were found only after the end of their incidents."""
        for index, summary in enumerate(list(self._closed) if snapshot.late_faults else ()):
            incident = add_late_faults(summary.incident, snapshot)
            if incident != summary.incident:
                self._closed[index] = corrected = replace(summary, incident=incident)
                first = incident.culprits[0]
                cause = Cause(first.reason, describe_culprits(incident), first.detail)
                self._events.emit(incident.name, EventType.INCIDENT_CORRECTED, cause, incident=corrected)

    def _list_restart_phases(self, target: Affected, since: float) -> dict[str, float]:
        """Return when the target reached each phase of its restart.

        After a failed attempt, the last one counts. An incident has its own first and last phase.
        """
        timelines = self._timelines.components if target.node else self._timelines.groups
        if target.node not in ("", self._node_state.node_name) or target.name not in timelines:
            return {}
        reached = timelines[target.name].reached
        return {phase: at for phase, at in reached.items() if at >= since and phase not in ("detected", "routed")}

    def _record_engine_recoveries(self, snapshot: Snapshot) -> None:
        """Record the end of each, so that the time of a failed one does not count as the stop that follows."""
        records = {name: get_group_record(summary.incident.origin, snapshot) for name, summary in self._open.items()}
        active = {name for name, record in records.items() if record is not None and record.recovery.is_active}
        for name in (self._recovering - active) & self._open.keys():
            self._phases.setdefault(name, {})["recovery-ended"] = snapshot.now
        self._recovering = active

    def _close(self, name: str, snapshot: Snapshot) -> None:
        """Close an incident that is no longer listed, unless its state cannot be read at present."""
        summary = self._open[name]
        target = summary.affected[0]
        is_readable = (
            snapshot.cluster_synced and snapshot.records_restored and target.node not in snapshot.absent_nodes
        )
        if not is_readable and target.node != snapshot.node_name and not summary.incident.lost_node:
            return
        del self._open[name]
        began_at = snapshot.to_monotonic(summary.incident.began_at)
        times = self._phases.pop(name, {})
        times |= self._list_restart_phases(target, times.get("detected", 0.0))
        is_routed = not set(snapshot.router_layout.nodes) <= snapshot.unrouted_since.keys()
        if "ready" in times and target.name in snapshot.router_layout.groups and is_routed:
            times["routed"] = snapshot.now
        phases = {phase: round(max(0.0, at - began_at), 3) for phase, at in times.items()}
        summary = replace(summary, duration_s=snapshot.now - began_at, phases=phases)
        cause = Cause(Reason.RECOVERED, Message("after {}", "历时 {}", format_time_span(summary.duration_s)))
        self._events.emit(name, EventType.INCIDENT_CLOSED, cause, incident=summary)
        self._closed.append(summary)

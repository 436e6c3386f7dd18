"""Read past incidents and their timelines from the events of this node."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import takewhile

from yrnode.model.event import Event, EventType
from yrnode.model.incident import IncidentSummary

LOOKBACK_S = 60.0
"""A timeline begins with the faults of this time before the incident."""
_ROUTINE = {EventType.CLEANING, EventType.RANK_DEREGISTERED, EventType.NODE_READY, EventType.NODE_NOT_READY}
_PRECURSORS = {
    EventType.INCIDENT_OPENED,
    EventType.CHECK_FAILED,
    EventType.UNHEALTHY,
    EventType.ETCD_UNAVAILABLE,
    EventType.ETCD_DATA_LOST,
    EventType.NODE_UNREACHABLE,
    EventType.CLOCK_CHANGED,
    EventType.OPERATOR_RESTART,
    EventType.OPERATOR_STOP,
    EventType.DRILL,
}


def find_last_events(events: Iterable[Event]) -> dict[str, Event]:
    """Return the last event of each incident, by name, oldest incident first.

    A correction of a closed incident only changes the summary in the event that has closed it.
    """
    last: dict[str, Event] = {}
    for event in (event for event in events if event.incident is not None):
        known = last.get(event.target)
        if known and known.type is EventType.INCIDENT_CLOSED and event.type is EventType.INCIDENT_CORRECTED:
            last[event.target] = replace(known, incident=event.incident)
        else:
            last[event.target] = event
    return last


def list_unclosed(events: Iterable[Event]) -> dict[str, IncidentSummary]:
    """Return the incidents that were open at the last event, by name."""
    last = find_last_events(events)
    ends = (EventType.INCIDENT_CLOSED, EventType.INCIDENT_MERGED)
    return {name: event.incident for name, event in last.items() if event.incident and event.type not in ends}


def build_timeline(name: str, events: Sequence[Event]) -> list[Event]:
    """Return what happened during the incident, and faults shortly before. They need not be its cause."""
    own = [event for event in events if event.target == name and event.incident]
    if not own:
        return []
    end_seq = find_last_events(own)[name].seq
    late = {event.seq for event in own if event.seq > end_seq}
    own = [event for event in own if event.seq <= end_seq]
    began_at = min(event.at - event.incident.duration_s for event in own if event.incident)
    last_seq = own[-1].seq if own[-1].type is EventType.INCIDENT_CLOSED else events[-1].seq
    # Details from the system may arrive after a short incident has ended. Those after the next one began are its own.
    later = takewhile(lambda e: e.type is not EventType.INCIDENT_OPENED, (e for e in events if e.seq > last_seq))
    details = {e.seq for e in later if e.type is EventType.SYSTEM_DETAIL and e.at <= own[-1].at + LOOKBACK_S}
    return [
        event
        for event in events
        if (event.seq <= last_seq or event.seq in details or event.seq in late) and event.type not in _ROUTINE
        if event.at >= began_at - (LOOKBACK_S if event.type in _PRECURSORS else 0.01)
    ]

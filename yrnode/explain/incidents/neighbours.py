"""Find the events of this node that may trigger a later incident, such as a restart of the worker."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from yrnode.model.cause import Reason
from yrnode.model.event import Event, EventType
from yrnode.model.repetition import NeighbourKind

NODE = "node"
"""The target of the checks of the node."""
_OPERATOR_EVENTS = frozenset(kind for kind in EventType if kind.value.startswith("operator-"))
_KEPT_EVENTS = _OPERATOR_EVENTS | {
    EventType.INCIDENT_OPENED,
    EventType.INCIDENT_CORRECTED,
    EventType.INCIDENT_MERGED,
    EventType.INCIDENT_CLOSED,
    EventType.SYSTEM_DETAIL,
    EventType.GROUP_RESTARTING,
    EventType.GROUP_STARTING,
    EventType.ETCD_UNAVAILABLE,
    EventType.ETCD_AVAILABLE,
    EventType.ETCD_DATA_LOST,
    EventType.NODE_UNREACHABLE,
    EventType.CLOCK_CHANGED,
    EventType.DRILL,
}


@dataclass(frozen=True)
class Neighbour:
    """A kind of event. `subject`: what has restarted, the mount, the node or the command."""

    kind: NeighbourKind
    subject: str = ""

    @property
    def target(self) -> str | None:
        """The group or component that it starts or restarts, if any. That precedes each of its failures."""
        if self.kind is NeighbourKind.RESTART:
            return self.subject
        verb, _, target = self.subject.partition(" ")
        return target if verb in ("start", "restart", "rollout") else None


def is_needed_for_repetitions(target: str, kind: str) -> bool:
    """Whether the search for repeated faults reads such an event, which is therefore kept for longer."""
    return kind in _KEPT_EVENTS or (kind, target) == (EventType.CHECK_FAILED, NODE)


def collect_neighbours(events: Iterable[Event]) -> dict[Neighbour, list[float]]:
    """Return the wall times of each kind, in ascending order."""
    times: dict[Neighbour, list[float]] = defaultdict(list)
    for event in events:
        if event.type is EventType.INCIDENT_OPENED and event.incident is not None:
            for affected in event.incident.affected:
                times[Neighbour(NeighbourKind.RESTART, str(affected))].append(event.at - event.incident.duration_s)
        elif neighbour := _classify_event(event):
            times[neighbour].append(event.at)
    return {neighbour: sorted(found) for neighbour, found in times.items()}


def _classify_event(event: Event) -> Neighbour | None:
    if event.type in _OPERATOR_EVENTS:
        verb = event.type.value.removeprefix("operator-")
        return Neighbour(NeighbourKind.OPERATOR_COMMAND, verb if verb == "apply" else f"{verb} {event.target}")
    if event.type is EventType.CHECK_FAILED:
        return _classify_check(event)
    if event.type is EventType.GROUP_RESTARTING:
        return Neighbour(NeighbourKind.RESTART, event.target)
    if event.type is EventType.NODE_UNREACHABLE:
        return Neighbour(NeighbourKind.NODE_OUTAGE, event.target)
    if event.type is EventType.CLOCK_CHANGED:
        return Neighbour(NeighbourKind.CLOCK_CHANGE)
    # The first contact of each daemon has no message.
    has_returned = event.type is EventType.ETCD_AVAILABLE and event.message
    is_outage = has_returned or event.type in (EventType.ETCD_UNAVAILABLE, EventType.ETCD_DATA_LOST)
    return Neighbour(NeighbourKind.ETCD_OUTAGE) if is_outage else None


def _classify_check(event: Event) -> Neighbour | None:
    if event.target != NODE:
        return None
    if event.reason == Reason.RESOURCE_LOW:
        return Neighbour(NeighbourKind.RESOURCE_WARNING)
    is_mount = event.subject.startswith("/")
    return Neighbour(NeighbourKind.MOUNT_OUTAGE if is_mount else NeighbourKind.NODE_CHECK, event.subject)

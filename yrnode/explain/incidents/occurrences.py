"""Read from the events of this node the facts by which incidents are compared."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from yrnode.explain.incidents import history
from yrnode.explain.incidents.neighbours import Neighbour
from yrnode.explain.incidents.signature import Signature, compute_signature
from yrnode.model.cause import Cause
from yrnode.model.event import Event, EventType
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import Affected, Certainty, IncidentSummary

NEIGHBOUR_S = 300.0
"""An event is a neighbour of an incident that begins within this time."""
MAX_NEIGHBOURS = 64
"""Only this many of the latest events count. So many mean a fault of the whole cluster, which shows no trigger."""


@dataclass(frozen=True)
class Occurrence:
    """One incident. `began_at`: wall seconds. `uptime_s`: since the last start, if this node has seen that.

    `rank`, `node`: of the culprit, if there is only one. `device`: see `Signature`.
    """

    name: str
    target: Affected
    cause: Cause
    signature: Signature
    began_at: float
    uptime_s: float | None
    neighbours: frozenset[Neighbour]
    rank: str
    node: str
    device: str | None


def list_occurrences(events: Sequence[Event], neighbours: Mapping[Neighbour, Sequence[float]]) -> list[Occurrence]:
    """Return the facts of each incident, oldest first. Incidents that follow a drill on this node are left out."""
    starts = group_pairs(sorted((e.target, e.at) for e in events if e.type is EventType.GROUP_STARTING))
    drills = sorted(event.at for event in events if event.type is EventType.DRILL)
    reports = [e for e in events if e.type is EventType.SYSTEM_DETAIL and e.subject]
    timeline = sorted(((at, each) for each, times in neighbours.items() for at in times), key=lambda pair: pair[0])
    occurrences = []
    ends = dict[Affected, float]()
    for name, event in history.find_last_events(events).items():
        summary = event.incident
        if summary is None or not summary.affected or event.type is EventType.INCIDENT_MERGED:
            continue
        target = summary.affected[0]
        began_at = event.at - summary.duration_s
        previous_end = ends.get(target, 0.0)
        ends[target] = event.at
        # What happened during the previous incident is more likely its effect.
        since = max(began_at - NEIGHBOUR_S, previous_end)
        # The event of a drill follows its signal.
        if _find_last(drills, began_at + 1.0) > since:
            continue
        end = bisect_right(timeline, began_at, key=lambda pair: pair[0])
        near = {each for at, each in timeline[max(0, end - MAX_NEIGHBOURS) : end] if at > since}
        started_at = previous_end if target.node else _find_last(starts.get(target.name, ()), began_at)
        cause = summary.incident.culprits[0]
        signature = compute_signature(cause)
        (rank, node) = _find_place(summary)
        occurrences.append(
            Occurrence(
                name,
                target,
                cause,
                signature,
                began_at,
                began_at - started_at if started_at else None,
                frozenset(n for n in near if not _follows_from(n, summary)),
                rank,
                node,
                _find_reported_npu(cause, began_at, reports) or signature.device,
            )
        )
    return occurrences


def _find_last(times: Sequence[float], until: float) -> float:
    """Return the last of the sorted times up to `until`, or 0 if there is none."""
    index = bisect_right(times, until)
    return times[index - 1] if index else 0.0


def _follows_from(neighbour: Neighbour, summary: IncidentSummary) -> bool:
    return any(neighbour.target in (affected.name, str(affected)) for affected in summary.affected)


def _find_place(summary: IncidentSummary) -> tuple[str, str]:
    incident = summary.incident
    cause = summary.incident.culprits[0]
    if incident.certainty not in (Certainty.CERTAIN, Certainty.PROBABLE) or len(incident.culprits) > 1:
        return "", ""
    return cause.culprit if cause.component.startswith("rank/") else "", cause.node


def _find_reported_npu(cause: Cause, began_at: float, reports: Sequence[Event]) -> str:
    """Return the NPU of the culprit that the driver's tools have reported as faulty just after the failure."""
    own = (e for e in reports if e.target == cause.component and 0 <= e.at - began_at <= history.LOOKBACK_S)
    return next((event.subject for event in own), "")

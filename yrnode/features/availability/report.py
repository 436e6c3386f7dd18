"""Sum up a timeline."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import dropwhile, takewhile

from yrnode.explain.incidents.parts import Condition
from yrnode.features.availability.journal import MAX_GAP_S, inherit_cause
from yrnode.features.availability.timeline import RESOLUTION_S, cut_timeline, join_intervals
from yrnode.model.availability import Interval, IntervalCause, ServingLevel, Timeline
from yrnode.model.message import Message

NO_RECORD = IntervalCause("no-record", Message("no daemon has recorded this time", "该时段没有 yrnode 在记录"))
_SERVED = (ServingLevel.SERVING, ServingLevel.REDUCED)


def select_window(timeline: Timeline, since: float, until: float) -> Timeline:
    """Return the intervals without gaps, and without their evidence. They begin when the cluster first served."""
    served = tuple(dropwhile(lambda interval: not _shows_service(interval, timeline), _plan_first_start(timeline)))
    if served and 0 < until - served[-1].until <= MAX_GAP_S:
        # The last observation holds until the next reconcile.
        served = (*served[:-1], replace(served[-1], until=until))
    filled = _attribute_starts(_fill_gaps(served, until)) if served else ()
    return cut_timeline(join_intervals(replace(interval, evidence=0) for interval in filled), since, until)


def _shows_service(interval: Interval, timeline: Timeline) -> bool:
    """Whether an interval shows that the cluster has served.

    During the first start, a router's stale report may show service for a moment before the router has started.
    """
    following = cut_timeline(timeline, interval.until, interval.since + RESOLUTION_S)
    causes = (i.cause for i in following if i.cause and i.level is ServingLevel.NOT_SERVING)
    # The start may have inherited the cause of the first observation.
    is_starting = any(cause.kind == Condition.STARTING or cause == timeline[0].cause for cause in causes)
    return interval.level in _SERVED and not is_starting


def _attribute_starts(intervals: Iterable[Interval]) -> Timeline:
    """Attribute each start to the stop or fault before it.

    A journal does so too, but the node with the best evidence of the start may not have seen the fault.
    """
    attributed: Timeline = ()
    for interval in intervals:
        is_start = interval.is_planned and interval.cause is not None and interval.cause.kind == Condition.STARTING
        attributed = (*attributed, inherit_cause(interval, attributed) if is_start else interval)
    return attributed


def _plan_first_start(timeline: Timeline) -> Timeline:
    """Mark the reduced service during the cluster's first start as planned.

    Until all nodes have started for the first time, what is missing without an incident is not a fault.
    """
    first = list(
        takewhile(lambda i: i.level is not ServingLevel.SERVING and not (i.cause and i.cause.incident), timeline)
    )
    # A node may first see only that nothing answers. The start can then inherit that cause.
    silence = [i.cause for i in first[:1] if i.cause and i.level is ServingLevel.NOT_SERVING]
    before_start = takewhile(lambda i: not i.cause or i.cause.kind != Condition.STARTING, first)
    if any(i.level in _SERVED and i.cause not in silence for i in before_start):
        return timeline
    planned = (replace(i, is_planned=True) if i.level is ServingLevel.REDUCED else i for i in first)
    return (*planned, *timeline[len(first) :])


def _fill_gaps(timeline: Timeline, until: float) -> Iterator[Interval]:
    beginnings = [*(interval.since for interval in timeline), until]
    for interval, next_since in zip(timeline, beginnings[1:], strict=True):
        # A later version may have further levels.
        yield interval if interval.level in tuple(ServingLevel) else replace(interval, level=ServingLevel.UNKNOWN)
        if interval.until < next_since:
            yield Interval(interval.until, next_since, ServingLevel.UNKNOWN, cause=NO_RECORD)


def sum_seconds(window: Timeline, level: ServingLevel, *, is_planned: bool = False) -> float:
    return sum(i.duration_s for i in window if i.level is level and i.is_planned == is_planned)


def compute_availability(window: Timeline, *, counts_planned: bool = True) -> float | None:
    """Return the percentage of the known time in which requests were served."""
    known = [interval for interval in window if interval.level is not ServingLevel.UNKNOWN]
    if not counts_planned:
        known = [i for i in known if not (i.level is ServingLevel.NOT_SERVING and i.is_planned)]
    known_s = sum(interval.duration_s for interval in known)
    served_s = sum(interval.duration_s for interval in known if interval.level in _SERVED)
    return 100 * served_s / known_s if known_s else None


def list_requests_in_flight(window: Timeline) -> list[int | None]:
    """Return one count for each incident, which may have several intervals."""
    return list({i.cause.incident: i.cause.in_flight for i in window if i.cause and i.cause.incident}.values())

"""Cut, shift and merge timelines."""

from __future__ import annotations

import json
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import groupby, pairwise
from operator import attrgetter

from yrnode.model.availability import Interval, Timeline
from yrnode.model.limits import END

RESOLUTION_S = 1.0
"""Nodes notice a change at slightly different moments. A shorter difference between them is none."""
MAX_BYTES = 200_000
"""The size limit as JSON, so that a timeline fits into one value of etcd."""
_INTERVAL_BYTES = 130
_CAUSE_BYTES = 90
_get_state = attrgetter("level", "evidence", "is_planned", "cause")


def cut_timeline(timeline: Timeline, since: float = -math.inf, until: float = math.inf) -> Timeline:
    first = bisect_right(timeline, since, key=lambda interval: interval.until)
    last = bisect_left(timeline, until, key=lambda interval: interval.since)
    inside = list(timeline[first:last]) if since < until else []
    if inside and inside[0].since < since:
        inside[0] = replace(inside[0], since=since)
    if inside and inside[-1].until > until:
        inside[-1] = replace(inside[-1], until=until)
    return tuple(inside)


def shift_timeline(timeline: Timeline, seconds: float) -> Timeline:
    """Convert it to another clock, in milliseconds."""
    shifted = (replace(i, since=round(i.since + seconds, 3), until=round(i.until + seconds, 3)) for i in timeline)
    return cut_timeline(tuple(i for i in shifted if i.duration_s > 0), 0.0, END - 1)


def join_intervals(intervals: Iterable[Interval]) -> Timeline:
    """Close short gaps, and join neighbours that differ only in their times."""
    joined: list[Interval] = []
    for interval in intervals:
        if joined and 0 < interval.since - joined[-1].until < RESOLUTION_S:
            joined[-1] = replace(joined[-1], until=interval.since)
        if joined and joined[-1].until == interval.since and _get_state(joined[-1]) == _get_state(interval):
            joined[-1] = replace(joined[-1], until=interval.until)
        else:
            joined.append(interval)
    return tuple(joined)


def merge_timelines(base: Timeline, other: Timeline, corrects_from: float = math.inf) -> Timeline:
    """Return `base`, with `other` where that fills a gap or has better evidence.

    From `corrects_from` on, equal evidence is enough.
    """
    if not base or not other or base == other:
        return base or other
    end = base[-1].until
    is_needed_from = min(end, corrects_from)

    def is_better(pair: tuple[Interval | None, Interval | None]) -> bool:
        old, new = pair
        if old is None or new is None:
            return new is not None
        return new.evidence > old.evidence or (new.evidence == old.evidence and new.since >= corrects_from)

    merged: list[Interval | None] = []
    for has_better, run in groupby(_pair_intervals(base, other, corrects_from), key=is_better):
        olds, news = zip(*run, strict=True)
        is_taken = has_better and (news[-1].until - news[0].since >= RESOLUTION_S or news[-1].until > is_needed_from)
        merged += news if is_taken else olds
    return join_intervals(filter(None, merged))


def _pair_intervals(
    one: Timeline, other: Timeline, border: float
) -> Iterator[tuple[Interval | None, Interval | None]]:
    """Cut both at every moment at which one of them changes."""
    times = {time for interval in (*one, *other) for time in (interval.since, interval.until)}
    for since, until in pairwise(sorted({*times, min(border, max(times))})):
        yield next(iter(cut_timeline(one, since, until)), None), next(iter(cut_timeline(other, since, until)), None)


def continue_timeline(base: Timeline, other: Timeline) -> Timeline:
    """Extend the last interval of `base` for as long as `other` has its level, so that it keeps its cause."""
    for last in base[-1:]:
        for following in cut_timeline(other, since=last.until)[:1]:
            if (following.since, following.level, following.evidence) == (last.until, last.level, last.evidence):
                return (*base[:-1], replace(last, until=following.until))
    return base


def limit_timeline(timeline: Timeline) -> Timeline:
    """Drop the oldest intervals."""
    size = 0
    for count, interval in enumerate(reversed(timeline)):
        size += _estimate_bytes(interval)
        if size > MAX_BYTES:
            return timeline[len(timeline) - count :]
    return timeline


def _estimate_bytes(interval: Interval) -> int:
    """Return an upper bound of an interval's stored size."""
    cause = interval.cause
    if cause is None:
        return _INTERVAL_BYTES
    texts = (cause.kind, cause.text, cause.affected, cause.node, cause.component, cause.incident)
    return _INTERVAL_BYTES + _CAUSE_BYTES + len(json.dumps(texts))

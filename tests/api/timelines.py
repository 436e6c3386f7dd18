"""A day with an outage of each kind."""

from __future__ import annotations

from yrnode.model.availability import AGREED, Interval, IntervalCause, ServingLevel, Timeline

LOST = IntervalCause(
    "node-lost", "node n3 lost its power or its network", ("green",), "n3", incident="green/6", in_flight=31
)
KILLED = IntervalCause("killed", "rank/blue/0 on n1 was killed", ("blue", "green"), "n1", "rank/blue/0", "blue/4")
STOPPED = IntervalCause("stopped", "blue is stopped (stop requested by root on n1: \x1b[31m<b>new rack)", ("blue",))


def create_day(until: float) -> Timeline:
    """20 h 10 min. No daemon has run for 10 min of them."""
    steps = (
        (300, ServingLevel.SERVING, False, None),
        (30, ServingLevel.REDUCED, False, LOST),
        (12, ServingLevel.NOT_SERVING, False, KILLED),
        (48, ServingLevel.REDUCED, False, LOST),
        (504, ServingLevel.SERVING, False, None),
        (6, ServingLevel.NOT_SERVING, True, STOPPED),
        (10, None, False, None),
        (300, ServingLevel.SERVING, False, None),
    )
    since = until - 60 * sum(step[0] for step in steps)
    intervals = []
    for minutes, level, is_planned, cause in steps:
        if level is not None:
            intervals.append(Interval(since, since + 60 * minutes, level, AGREED, is_planned, cause))
        since += 60 * minutes
    return tuple(intervals)

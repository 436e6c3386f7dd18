"""The history of what the requests of users experienced. It is only shown: no start or stop depends on it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from annotated_types import Gt, Lt

from yrnode.model.cause import Reason
from yrnode.model.formats import OpenEnum
from yrnode.model.lifecycle import Tier
from yrnode.model.limits import END, Count, Name, Text, WallTime

SUSPECTED = 1
"""Without etcd, a node has seen that a needed part does not work."""
WITNESSED = 2
"""Without etcd, a node's own router or groups have served."""
AGREED = 3
"""The node had the reports of the whole cluster."""


class ServingLevel(OpenEnum):
    SERVING = "serving"
    UNKNOWN = "unknown"
    REDUCED = "reduced"
    NOT_SERVING = "not-serving"


@dataclass(frozen=True)
class IntervalCause:
    """Why the cluster did not serve fully during an interval.

    `kind`, `node` and `component` are those of a `Cause`. `affected`: the groups, or the router. `in_flight`: that of
    the incident.
    """

    kind: Name
    text: Text
    affected: tuple[Name, ...] = ()
    node: Name = ""
    component: Name = ""
    incident: Name = ""
    in_flight: Count | None = None


@dataclass(frozen=True)
class Interval:
    """A period with one level of service.

    `evidence`: `SUSPECTED`, `WITNESSED`, `AGREED`, or 0 if the level is unknown. If two nodes differ about a moment,
    the higher one counts.
    """

    since: WallTime
    until: WallTime
    level: ServingLevel
    evidence: Count = 0
    is_planned: bool = False
    cause: IntervalCause | None = None

    @property
    def duration_s(self) -> float:
        return self.until - self.since


Timeline = tuple[Interval, ...]
"""Intervals in order, without overlaps. There is a gap where no daemon has recorded."""


@dataclass(frozen=True)
class History:
    """The timeline that all nodes share. Its clock is `offset_s` ahead of the wall clock of the node `recorder`.

    So no stored time changes when a clock is set, or when a node with another clock continues.
    """

    intervals: Timeline = ()
    recorder: Name = ""
    offset_s: Annotated[float, Gt(-END), Lt(END)] = 0.0

    def __post_init__(self) -> None:
        times = [time for interval in self.intervals for time in (interval.since, interval.until)]
        if times != sorted(times):
            raise ValueError("the intervals are not in order")

    @property
    def until(self) -> float:
        return self.intervals[-1].until if self.intervals else 0.0


@dataclass(frozen=True)
class Downtime:
    """A time around the absence of a node's daemon in which none of its ranks, or no router, had a process.

    It is on the clock of the history.
    """

    since: WallTime
    until: WallTime
    tier: Tier
    reason: Reason

"""Decide whether a test request took much longer than it used to at a similar load.

The load is the number of requests that the engine computes. Times are seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

SLOW_FACTOR = 3.0
MIN_DIFFERENCE_S = 0.25
"""A smaller difference may come from the host or the network."""
REQUIRED_TIMINGS = 5
KEPT_TIMINGS = 200


@dataclass(frozen=True)
class Timing:
    load: int
    seconds: float


@dataclass(frozen=True)
class SpeedHistory:
    """The durations of a rank's recent test requests.

    `timings`: the latest ones of each level of load. A level has twice the load of the previous one.
    """

    timings: Mapping[int, tuple[float, ...]] = field(default_factory=dict)

    def add(self, timing: Timing) -> SpeedHistory:
        level = timing.load.bit_length()
        return SpeedHistory({**self.timings, level: (*self.timings.get(level, ()), timing.seconds)[-KEPT_TIMINGS:]})

    def find_usual_time(self, load: int) -> float | None:
        """Return the upper quartile at the nearest known level, or None if no level is known."""
        level = load.bit_length()
        known = [other for other, found in self.timings.items() if len(found) >= REQUIRED_TIMINGS]
        if not known:
            return None
        nearest = min(known, key=lambda other: (abs(other - level), -other))
        found = sorted(self.timings[nearest])
        # A slow engine collects requests, and so reaches new levels. A step takes at most twice as long on each.
        return found[len(found) * 3 // 4] * 2.0 ** max(0, level - nearest)


def is_slow(seconds: float, usual_s: float) -> bool:
    return seconds >= max(SLOW_FACTOR * usual_s, usual_s + MIN_DIFFERENCE_S)


def is_as_slow(replica: Timing, own: Timing) -> bool:
    """Whether a replica shows that the traffic is the cause: it is not much faster, and has no much higher load."""
    return not is_slow(own.seconds, replica.seconds) and replica.load.bit_length() <= own.load.bit_length() + 1

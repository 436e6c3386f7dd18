"""Track which of its own limits one process of the relay has reached lately."""

from __future__ import annotations

import math

from yrnode.relay.protocol.messages import RelayLimit

OVERLOAD_AFTER_S = 2.0
"""How long a rank or a process must be too busy before the relay reports an overload."""
SMALL_BATCH = 5
"""The number of requests that hardly slow each other down, and so may share a rank while others are idle."""
OVERLOAD_LASTS_S = 10.0
MAX_LAG_S = 0.1
"""The lag of the event loop above which a process is behind.

A request needs about 20 iterations of the loop, so more lag delays it by seconds.
"""
LIMITS_BY_CODE: dict[str, RelayLimit] = {
    "relay_saturated": "processes",
    "too_many_bytes": "max_bytes",
    "too_many_waiting": "max_waiting",
}


class RelaySaturation:
    def __init__(self) -> None:
        self._reached_at: dict[RelayLimit, float] = {}
        self._behind_since = math.inf
        self._lagging_since = math.inf
        self._saturated_at = -math.inf
        self._progress = 0

    def record_refusal(self, code: str, now: float) -> None:
        if code in LIMITS_BY_CODE:
            self._reached_at[LIMITS_BY_CODE[code]] = now

    def record_sample(self, now: float, lag_s: float, progress: int, *, has_backlog: bool) -> None:
        """Record whether the process keeps up with its clients.

        `lag_s`: how late a timer was. `progress`: its counter of socket operations. `has_backlog`: new connections
        wait.
        """
        is_working = progress != self._progress
        self._progress = progress
        self._record_lag(now, is_lagging=is_working and lag_s > MAX_LAG_S)
        is_behind = is_working and (has_backlog or lag_s > MAX_LAG_S)
        self._behind_since = min(self._behind_since, now) if is_behind else math.inf
        if now - self._behind_since >= OVERLOAD_AFTER_S:
            self._reached_at["processes"] = now

    def _record_lag(self, now: float, *, is_lagging: bool) -> None:
        self._lagging_since = min(self._lagging_since, now) if is_lagging else math.inf
        # Otherwise each short recovery would admit all requests for seconds, and the load would keep growing.
        is_relapse = is_lagging and now - self._saturated_at < OVERLOAD_LASTS_S
        if is_relapse or now - self._lagging_since >= OVERLOAD_AFTER_S:
            self._saturated_at = now

    def is_saturated(self, now: float) -> bool:
        """Return whether the process must refuse new requests, because its event loop keeps lagging.

        Waiting connections alone do not count: they delay no stream, and a burst of them ends by itself.
        """
        return self._lagging_since <= self._saturated_at and now - self._saturated_at < OVERLOAD_LASTS_S

    def list_reached_limits(self, now: float) -> list[RelayLimit]:
        return [limit for limit, at in self._reached_at.items() if now - at < OVERLOAD_LASTS_S]

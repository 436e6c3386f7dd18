"""Detect when the daemon's event loop stalls, and provide a clock that excludes these times.

The loop stalls when the daemon is stopped (SIGSTOP), the machine is suspended or no CPU is free. Timeouts and ages of
that time say nothing about the components.
"""

from __future__ import annotations

import asyncio
import time

from yrnode.util.scheduling import compute_delay

TICK_S = 0.5
LATE_S = 2.0
"""A tick that is later than this counts as a stall."""
RECOVERY_PERIOD_S = 1.0
"""After a stall, other processes may need this long to continue too."""


class LoopMonitor:
    """Monitors the running event loop from the first `start` on."""

    def __init__(self) -> None:
        self._next_tick_at: float | None = None
        self._total_stalled_s = 0.0
        self._last_stall_s = 0.0
        self._last_stall_ended_at = float("-inf")

    def start(self) -> None:
        if self._next_tick_at is None:
            self._schedule_tick()

    def _schedule_tick(self) -> None:
        now = time.monotonic()
        delay_s = compute_delay(now, TICK_S)
        self._next_tick_at = now + delay_s
        asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        if stalled_s := self._get_current_stall_s():
            self._total_stalled_s += stalled_s
            self._last_stall_s = stalled_s
            self._last_stall_ended_at = time.monotonic()
        self._schedule_tick()

    def _get_current_stall_s(self) -> float:
        late_s = 0.0 if self._next_tick_at is None else time.monotonic() - self._next_tick_at
        return late_s if late_s > LATE_S else 0.0

    def get_time(self) -> float:
        """Return monotonic seconds without the stalls."""
        return time.monotonic() - self._total_stalled_s - self._get_current_stall_s()

    def get_stalled_s(self, since: float) -> float:
        """Return the duration of a stall after `since` (monotonic seconds) or shortly before; 0 if there was none."""
        recent = self._last_stall_ended_at + RECOVERY_PERIOD_S >= since
        return self._get_current_stall_s() or (self._last_stall_s if recent else 0.0)

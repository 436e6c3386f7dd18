"""Detect when the event loop stalls, and provide a clock that excludes these times.

The loop stalls when its process is stopped (SIGSTOP) or no CPU is free. It reads no socket meanwhile, so timeouts and
ages of that time say nothing about other processes.
"""

from __future__ import annotations

import asyncio
import math
import time

from yrnode.util.scheduling import compute_delay

TICK_S = 0.5
JITTER_S = 0.1
"""The clock stands still while a tick is later than this."""
LATE_S = 2.0
"""A tick that is later than this is reported as a stall."""
RECOVERY_PERIOD_S = 1.0
"""After a stall, other processes may need this long to continue too."""


class LoopMonitor:
    """Monitors the running event loop from the first `start` on."""

    def __init__(self, tick_s: float = TICK_S) -> None:
        self._tick_s = tick_s
        self._next_tick_at = math.inf
        self._total_stalled_s = 0.0
        self._last_stall_s = 0.0
        self._last_stall_ended_at = -math.inf

    def start(self) -> None:
        if self._next_tick_at == math.inf:
            self._tick()

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        # After a stall within this method, a later reading could put the next tick beyond the clock's standstill.
        loop_time = loop.time()
        now = time.monotonic()
        late_s = now - self._next_tick_at
        self._total_stalled_s += max(0.0, late_s - JITTER_S)
        if late_s > LATE_S:
            self._last_stall_s = late_s
            self._last_stall_ended_at = now
        delay_s = compute_delay(now, self._tick_s)
        self._next_tick_at = now + delay_s
        loop.call_at(loop_time + delay_s, self._tick)

    def _get_current_stall_s(self) -> float:
        late_s = time.monotonic() - self._next_tick_at
        return late_s if late_s > LATE_S else 0.0

    def get_time(self) -> float:
        """Return monotonic seconds without the stalls. A stall of any length counts as about one tick."""
        now, standstill_at = time.monotonic(), self._next_tick_at + JITTER_S
        # The relay reads this clock 17 times for each request, and `min` would double its cost.
        return (now if now < standstill_at else standstill_at) - self._total_stalled_s

    def get_resumed_at(self) -> float:
        """Return the end of the last stall, in monotonic seconds."""
        return time.monotonic() if self._get_current_stall_s() else self._last_stall_ended_at

    def get_stalled_s(self, since: float) -> float:
        """Return the duration of a stall after `since` (monotonic seconds) or shortly before; 0 if there was none."""
        recent = self._last_stall_ended_at + RECOVERY_PERIOD_S >= since
        return self._get_current_stall_s() or (self._last_stall_s if recent else 0.0)


def get_monitor(tick_s: float = TICK_S) -> LoopMonitor:
    """Return the shared monitor of the running event loop, which the first call starts."""
    # Each request of the relay comes here five times, and an attribute is found sooner than a weak key.
    attributes = vars(asyncio.get_running_loop())
    monitor: LoopMonitor | None = attributes.get("yrnode_monitor")
    if monitor is None:
        monitor = attributes["yrnode_monitor"] = LoopMonitor(tick_s)
        monitor.start()
    return monitor


def get_running_time() -> float:
    """Return monotonic seconds without the stalls of the running event loop, or plain ones without a loop.

    They cannot be compared with `time.monotonic`, or with the time of another process or thread.
    """
    try:
        return get_monitor().get_time()
    except RuntimeError:
        return time.monotonic()


def exclude_stalls(tick_s: float) -> None:
    """Let the running event loop use that clock, so that a stall uses up no timeout, not even one of a library.

    Call it before anything else. The daemon does not, because a stall must not delay the renewal of its lease.
    """
    asyncio.get_running_loop().time = get_monitor(tick_s).get_time  # type: ignore[method-assign]

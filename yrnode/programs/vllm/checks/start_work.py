"""Find out for how long a starting rank has not loaded or compiled anything."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from yrnode.process.process_table import TICKS_PER_S, ProcessInfo
from yrnode.programs.vllm.checks.engine_activity import EngineActivity

WINDOW_S = 10.0
BUSY_SHARE = 0.02
"""Of one core."""
BLOCKED_STEP_S = 45.0
"""An engine also uses CPU time while it polls for a KV transfer. Its queue then changes with each test request,
within this time. A compilation blocks its step, and with it the metrics."""


class StartWork:
    def __init__(self, now: float) -> None:
        self._worked_at = now
        self._ticks: dict[int, int] = {}
        self._used: deque[tuple[float, float]] = deque()
        """When the processes were read, and their CPU seconds since the reading before."""

    def measure_rest_s(self, processes: Iterable[ProcessInfo], engines: list[EngineActivity], now: float) -> float:
        """`processes`: all that the rank has started, since compilers are processes of their own. None at all means
        that its work cannot be seen."""
        by_pid = {process.pid: process for process in processes}
        used = sum(max(0, process.cpu_ticks - self._ticks.get(pid, 0)) for pid, process in by_pid.items())
        has_new_process = not by_pid.keys() <= self._ticks.keys()
        self._ticks = {pid: process.cpu_ticks for pid, process in by_pid.items()}
        self._used.append((now, used / TICKS_PER_S))
        while self._used[0][0] < now - WINDOW_S:
            self._used.popleft()
        uses_cpu = sum(seconds for _, seconds in self._used) >= BUSY_SHARE * WINDOW_S
        is_active = not by_pid or uses_cpu or has_new_process or any(p.state == "D" for p in by_pid.values())
        if is_active and any(now - engine.stepped_at >= BLOCKED_STEP_S for engine in engines):
            self._worked_at = now
        # An engine that computes a test request, but too late, is only slow.
        self._worked_at = max([self._worked_at, *(engine.worked_at for engine in engines if engine.canary_fails)])
        return now - self._worked_at

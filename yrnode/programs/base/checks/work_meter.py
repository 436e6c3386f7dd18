"""Find out whether the processes of a start load or compute anything."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import replace

from yrnode.model.check_result import CheckResult
from yrnode.process.process_table import TICKS_PER_S, ProcessInfo

WINDOW_S = 10.0
BUSY_SHARE = 0.02
"""The share of one core that counts as work."""
REST_STEP_S = 5
"""Each change of a measurement costs a reconcile."""


class WorkMeter:
    def __init__(self) -> None:
        self._ticks: dict[int, int] = {}
        self._used: deque[tuple[float, float]] = deque()
        """When the processes were read, and their CPU seconds since the sample before."""

    def detect_work(self, processes: Iterable[ProcessInfo], now: float) -> bool:
        """Whether they use CPU time, start programs or wait for a disk. Without any, the work cannot be seen."""
        by_pid = {process.pid: process for process in processes}
        used = sum(max(0, process.total_ticks - self._ticks.get(pid, 0)) for pid, process in by_pid.items())
        has_new_process = not by_pid.keys() <= self._ticks.keys()
        self._ticks = {pid: process.total_ticks for pid, process in by_pid.items()}
        self._used.append((now, used / TICKS_PER_S))
        while self._used[0][0] < now - WINDOW_S:
            self._used.popleft()
        uses_cpu = sum(seconds for _, seconds in self._used) >= BUSY_SHARE * WINDOW_S
        return not by_pid or uses_cpu or has_new_process or any(p.state == "D" for p in by_pid.values())


def add_rest(result: CheckResult, resting_s: float) -> CheckResult:
    rounded_s = resting_s // REST_STEP_S * REST_STEP_S
    return replace(result, measurements={"resting_s": rounded_s}) if rounded_s else result

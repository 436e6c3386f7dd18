"""Find out for how long a starting rank has not loaded or compiled anything."""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.process.process_table import ProcessInfo
from yrnode.programs.base.checks.work_meter import WorkMeter
from yrnode.programs.vllm.checks.engine_activity import EngineActivity

BLOCKED_STEP_S = 45.0
"""An engine also uses CPU time while it polls for a KV transfer. Its queue then changes with each test request,
within this time. A compilation blocks its step, and with it the metrics."""


def does_queue_stand_still(engines: list[EngineActivity], now: float) -> bool:
    return any(now - engine.stepped_at >= BLOCKED_STEP_S for engine in engines)


class StartWork:
    def __init__(self, now: float) -> None:
        self._worked_at = now
        self._meter = WorkMeter()

    def measure_rest_s(self, processes: Iterable[ProcessInfo], engines: list[EngineActivity], now: float) -> float:
        """Return for how long a starting rank has done no work.

        `processes`: all that the rank has started, since compilers are processes of their own. None at all means that
        its work cannot be seen.
        """
        is_active = self._meter.detect_work(processes, now)
        if is_active and does_queue_stand_still(engines, now):
            self._worked_at = now
        # An engine that computes a test request, but too late, is only slow.
        self._worked_at = max([self._worked_at, *(engine.worked_at for engine in engines if engine.canary_fails)])
        return now - self._worked_at

"""While a rank stalls, search its log for a step that has failed since its last work.

A worker of vLLM stays alive after an exception. Unless its engine reads that result, the group hangs.
The search misses an engine on another node, and one that logs in another time zone. The stall limit applies then.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path

from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.logs.engine_errors import find_failed_step, read_failure_output
from yrnode.util import threads

LATE_WORK_S = 10.0
"""The metrics may show work this much later than it was done."""


class FailedStepSearch:
    """Searches the log for a failed step. It never waits for the log, whose mount may not respond."""

    def __init__(self) -> None:
        self._search: Future[str] | None = None
        self._worked_at = -math.inf
        """The last work before that search."""
        self._next_at = -math.inf

    def find_exception(self, log_file: str, instance: str, engines: Sequence[EngineActivity], now: float) -> str:
        """Return an empty string until a search has found one."""
        engine = max(engines, key=lambda each: each.get_stalled_s(now))
        stalled_s = engine.get_stalled_s(now)
        if stalled_s < engine.stall_threshold_s or (self._search and not self._search.done()):
            return ""
        if self._search and engine.worked_at == self._worked_at:
            exception = "" if self._search.exception() else self._search.result()
            if exception or now < self._next_at:
                return exception
        self._worked_at = engine.worked_at
        # The log of a long compilation is read ever more rarely.
        self._next_at = now + stalled_s
        # An adopted engine may have worked before this daemon's first sample.
        within_s = LATE_WORK_S + (now - engine.worked_at if math.isfinite(engine.worked_at) else stalled_s)
        self._search = threads.POOL.submit(
            lambda: find_failed_step(read_failure_output(Path(log_file), instance), within_s)
        )
        return ""

"""Count the results of a check: consecutive failures and successes, and whether its threshold is reached."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from yrnode.model.check_result import CheckHistory, CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec


def add_result(history: CheckHistory, result: CheckResult, at: float, spec: CheckSpec) -> CheckHistory:
    """Return the history with one more result. An unknown result interrupts neither failures nor successes."""
    add = partial(replace, history, last_result=result, last_run_at=at, run_count=history.run_count + 1)
    if result.status is CheckStatus.UNKNOWN:
        passed = history.passed or result.passes_gate
        return add(passed=passed, unknown_count=history.unknown_count + 1)
    if result.status is CheckStatus.OK:
        successes = history.consecutive_successes + 1
        failures = 0
        failing_since = 0.0
        failing = history.failing and successes < spec.success_threshold
    else:
        successes = 0
        failures = history.consecutive_failures + 1
        failing = history.failing or failures >= spec.failure_threshold
        failing_since = history.failing_since if history.consecutive_failures else at
    return add(
        consecutive_failures=failures,
        consecutive_successes=successes,
        failing=failing,
        passed=history.passed or result.status is CheckStatus.OK or result.passes_gate,
        failure_periods=history.failure_periods + (failing and not history.failing),
        failing_since=failing_since,
    )

"""Results of a check are counted until its threshold is reached. Unknown results do not count."""

from __future__ import annotations

import pytest

from yrnode.model.check_result import CheckHistory, fail, ok, unknown
from yrnode.model.spec import CheckSpec
from yrnode.policy.components.health import add_result

RESULTS = {"+": ok("fine"), "-": fail("bad"), "?": unknown("cannot tell")}


def run_check(results: str, failures: int = 3, successes: int = 1) -> CheckHistory:
    spec = CheckSpec("x", period_s=1.0, timeout_s=1.0, failure_threshold=failures, success_threshold=successes)
    history = CheckHistory()
    for at, mark in enumerate(results):
        history = add_result(history, RESULTS[mark], float(at), spec)
    return history


@pytest.mark.parametrize(
    ("results", "failing", "passed"),
    [
        ("", False, False),
        ("?", False, False),
        ("+", False, True),
        ("--", False, False),
        ("---", True, False),
        ("--+--", False, True),
        ("---+", False, True),
        # An unknown result interrupts nothing.
        ("-?-?-", True, False),
        ("---?", True, False),
        ("+---", True, True),
        ("+????????", False, True),
    ],
)
def test_consecutive_failures_reach_the_threshold(results: str, failing: bool, passed: bool) -> None:
    history = run_check(results)
    assert (history.failing, history.passed) == (failing, passed)


@pytest.mark.parametrize(
    ("results", "failing"), [("-", True), ("-+", True), ("-+-+", True), ("-++", False), ("-+?+", False)]
)
def test_a_failure_ends_after_enough_consecutive_successes(results: str, failing: bool) -> None:
    assert run_check(results, failures=1, successes=2).failing is failing


def test_counts_and_the_latest_result_are_kept() -> None:
    for results, failures, successes, latest in (("+--", 2, 0, "-"), ("-++?", 0, 2, "?")):
        history = run_check(results)
        assert (history.consecutive_failures, history.consecutive_successes) == (failures, successes)
        assert (history.last_run_at, history.last_result) == (len(results) - 1.0, RESULTS[latest])


@pytest.mark.parametrize(
    ("results", "periods"), [("--", 0), ("---", 1), ("------", 1), ("---+--", 1), ("---+---", 2), ("---?---", 1)]
)
def test_periods_of_failure_are_counted(results: str, periods: int) -> None:
    assert run_check(results).failure_periods == periods


def test_a_rejected_test_request_completes_only_the_start() -> None:
    spec = CheckSpec("x", period_s=1.0, timeout_s=1.0, gate=True)
    history = add_result(run_check("--"), unknown("canary not authorised", passes_gate=True), 9.0, spec)
    assert (history.passed, history.consecutive_failures, history.failing) == (True, 2, False)


def test_all_results_and_unknown_ones_are_counted() -> None:
    history = run_check("+?--?---+")
    assert (history.run_count, history.unknown_count) == (9, 2)

"""Failures do not count while the daemon's own event loop is stalled."""

from __future__ import annotations

import asyncio
import time
from unittest.mock import Mock

import pytest

from tests.programs.checks.conftest import SUBJECT, create_context
from tests.support.waiting import until
from yrnode.model.check_result import CheckResult, CheckStatus, fail
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.util import loop_monitor
from yrnode.util.loop_monitor import (
    JITTER_S,
    RECOVERY_PERIOD_S,
    TICK_S,
    LoopMonitor,
    exclude_stalls,
    get_running_time,
)
from yrnode.util.scheduling import compute_delay


def advance_clock(seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after a SIGSTOP: the time has passed, and the event loop has not run."""
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + seconds)


async def test_the_clock_excludes_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(monotonic=Mock(return_value=100.0))
    monkeypatch.setattr(loop_monitor, "time", clock)
    monitor = LoopMonitor()
    monitor.start()
    clock.monotonic.return_value = 140.0
    assert monitor.get_time() == pytest.approx(100.0 + compute_delay(100.0, TICK_S) + JITTER_S)
    assert monitor.get_stalled_s(100.0) == pytest.approx(40.0 - compute_delay(100.0, TICK_S))
    # After the next tick the stall is over, and still known.
    await until(lambda: monitor.get_stalled_s(140.0 + RECOVERY_PERIOD_S + 1) == 0.0)
    assert monitor.get_time() == pytest.approx(100.0 + compute_delay(100.0, TICK_S) + JITTER_S)
    assert monitor.get_stalled_s(100.0) == pytest.approx(40.0 - compute_delay(100.0, TICK_S))


@pytest.mark.parametrize("stalls", [1, 2])
def test_a_stall_uses_up_no_timeout_of_the_loop(stalls: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        exclude_stalls(0.1)
        began_at = get_running_time()
        timeout = asyncio.create_task(asyncio.sleep(1.0))
        for _ in range(stalls):
            await asyncio.sleep(0.01)
            advance_clock(40.0, monkeypatch)
        await asyncio.sleep(0.01)
        assert not timeout.done()
        await timeout
        assert 1.0 <= get_running_time() - began_at < 2.0

    asyncio.run(run())


class FailingCheck(Check):
    async def probe(self, subject: CheckSubject) -> CheckResult:
        await asyncio.sleep(0)
        return fail("no answer within 1 s")


async def test_a_failure_during_a_stall_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    context = create_context()
    check = FailingCheck(CheckSpec("failing", period_s=1.0, timeout_s=1.0), context)
    assert (await check.run(SUBJECT)).status is CheckStatus.FAIL
    advance_clock(40.0, monkeypatch)
    result = await check.run(SUBJECT)
    assert result.status is CheckStatus.UNKNOWN
    assert "no answer within 1 s" in result.detail

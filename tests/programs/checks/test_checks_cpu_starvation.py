"""A timeout does not count if the check itself had to wait for a CPU."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from tests.support.waiting import scale
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.programs.base.checks import cpu_starvation
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.cpu_starvation import (
    MAX_EXCUSED_S,
    MAX_WAIT_RATIO,
    CpuStarvationGuard,
    read_cpu_wait_times,
)

PID = 4321
TIMED_OUT = CheckResult(CheckStatus.FAIL, "no answer within 5 s", duration_s=5.0)
PASSED = CheckResult(CheckStatus.OK, "answered", duration_s=4.0)
LOADING = CheckResult(CheckStatus.UNKNOWN, "the SDK helper is still loading")
SECOND = 1_000_000_000
SPIN = "while True: pass"


class Host(Check):
    """A check with a helper process, the CPU wait times of its threads in nanoseconds, and a clock."""

    helper_pid = PID
    now = 100.0

    def __init__(self) -> None:
        self.wait_times = {"1": 7 * SECOND, "2": 0}
        self.guard = CpuStarvationGuard(self)

    async def probe(self, subject: CheckSubject) -> CheckResult:
        raise NotImplementedError

    async def adjust(
        self, result: CheckResult, waited_s: Mapping[str, float], duration_s: float = 2.5
    ) -> CheckResult:
        """The guard's result for a probe that ends `duration_s` after the half of its timeout."""
        with self.guard.measure_probe(0.0):
            await asyncio.sleep(0.001)
            self.now += duration_s
            self.wait_times = {t: self.wait_times.get(t, 0) + int(s * SECOND) for t, s in waited_s.items()}
        return self.guard.adjust_result(result)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host()
    monkeypatch.setattr(
        cpu_starvation, "read_cpu_wait_times", lambda pid: dict(host.wait_times) if pid == PID else {}
    )
    monkeypatch.setattr(cpu_starvation, "time", SimpleNamespace(monotonic=lambda: host.now))
    return host


@pytest.mark.parametrize(
    ("waited_s", "result", "expected"),
    [
        ({"1": 2.0, "2": 3.0}, TIMED_OUT, CheckStatus.UNKNOWN),
        # A helper that waits for a hung worker sleeps.
        ({"1": 0.0, "2": 0.01}, TIMED_OUT, CheckStatus.FAIL),
        ({"1": 2.0, "2": 2.9}, TIMED_OUT, CheckStatus.FAIL),
        # Threads that were created or have ended meanwhile are ignored.
        ({"1": 0.0, "3": 9.0}, TIMED_OUT, CheckStatus.FAIL),
        ({"1": 2.0, "2": 3.0}, PASSED, CheckStatus.OK),
        ({"1": 2.0, "2": 3.0}, LOADING, CheckStatus.UNKNOWN),
    ],
)
async def test_a_timeout_is_unknown_if_the_helper_waited_for_a_cpu(
    host: Host, waited_s: dict[str, float], result: CheckResult, expected: CheckStatus
) -> None:
    assert sum(waited_s.values()) < 2.5 * MAX_WAIT_RATIO or expected is not CheckStatus.FAIL or "3" in waited_s
    adjusted = await host.adjust(result, waited_s)
    assert adjusted.status is expected
    if expected is result.status:
        assert adjusted == result
    else:
        assert (adjusted.detail.startswith(f"{result.detail}; "), adjusted.duration_s) == (True, 5.0)
        assert "5.0 s within 2.5 s" in adjusted.detail


async def test_a_failure_in_the_first_half_of_the_timeout_counts(host: Host) -> None:
    with host.guard.measure_probe(60.0):
        host.wait_times = {"1": 99 * SECOND}
    assert host.guard.adjust_result(TIMED_OUT) is TIMED_OUT


async def test_a_check_without_a_helper_process_is_not_adjusted(host: Host) -> None:
    host.helper_pid = None
    assert await host.adjust(TIMED_OUT, {"1": 9.0}) is TIMED_OUT


async def test_timeouts_count_again_after_a_minute(host: Host) -> None:
    busy = {"1": 9.0}
    first = host.now + 2.5
    while host.now + 2.5 < first + MAX_EXCUSED_S:
        assert (await host.adjust(TIMED_OUT, busy)).status is CheckStatus.UNKNOWN
    assert await host.adjust(TIMED_OUT, busy) is TIMED_OUT
    # A success resets the time.
    assert await host.adjust(PASSED, busy) is PASSED
    assert (await host.adjust(TIMED_OUT, busy)).status is CheckStatus.UNKNOWN


@contextmanager
def run_on_one_cpu(*scripts: str) -> Iterator[list[subprocess.Popen[bytes]]]:
    cpu = min(os.sched_getaffinity(0))
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for script in scripts:
            processes.append(subprocess.Popen([sys.executable, "-S", "-c", script]))
            os.sched_setaffinity(processes[-1].pid, {cpu})
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.wait()


def measure_wait_ratio(pid: int, seconds: float) -> float:
    before, started_at = read_cpu_wait_times(pid), time.monotonic()
    time.sleep(seconds)
    after = read_cpu_wait_times(pid)
    return sum(after[t] - before[t] for t in before) / SECOND / (time.monotonic() - started_at)


def test_the_kernel_counts_waiting_for_a_cpu_but_not_sleeping() -> None:
    with run_on_one_cpu("import time; time.sleep(60)", *[SPIN] * 10) as (sleeping, busy, *_):
        deadline = time.monotonic() + scale(60)
        # Both wait for the CPU while they start.
        while measure_wait_ratio(busy.pid, 0.5) < 0.8 or measure_wait_ratio(sleeping.pid, 0.2) > 0:
            assert time.monotonic() < deadline
    assert read_cpu_wait_times(sleeping.pid) == {}

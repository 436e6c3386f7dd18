"""Discard the timeout of a check whose own helper process had to wait for a CPU.

A healthy worker misses its deadlines on a host without a free CPU, and a restart would add to the load. The helper of
a check that waits for a hung worker sleeps, and does not wait for a CPU.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.programs.base.checks.check_context import Check

MAX_WAIT_RATIO = 2.0
"""The helper's threads together wait for a CPU so many times the elapsed time. Measured on two CPUs with 100 and 200
busy processes: 2.1 to 5.4 for a slow worker and 1.0 to 2.5 for a frozen one, but 0.02 for a frozen one on an idle
host."""
MAX_EXCUSED_S = 60.0
"""After this time without a success, failures count again."""


class CpuStarvationGuard:
    """Allows for a lack of CPU time in one check.

    Call `measure_probe` around each probe of one instance, and then `adjust_result`.
    """

    def __init__(self, check: Check) -> None:
        self._check = check
        self._wait_times: dict[str, int] = {}
        self._measured_since = 0.0
        self._starved_since: float | None = None

    @contextmanager
    def measure_probe(self, timeout_s: float) -> Iterator[None]:
        """Measure the second half of the timeout only, so that a fast probe costs nothing."""
        self._wait_times = {}
        timer = asyncio.get_running_loop().call_later(timeout_s / 2, self._start_measurement)
        try:
            yield
        finally:
            timer.cancel()

    def _start_measurement(self) -> None:
        if self._check.helper_pid is not None:
            self._wait_times = read_cpu_wait_times(self._check.helper_pid)
            self._measured_since = time.monotonic()

    def adjust_result(self, result: CheckResult) -> CheckResult:
        """Return the result, or unknown instead of a failure while the host has no free CPU."""
        if result.status is CheckStatus.OK:
            self._starved_since = None
        if result.status is not CheckStatus.FAIL or not self._wait_times or self._check.helper_pid is None:
            return result
        now = time.monotonic()
        before = self._wait_times
        after = read_cpu_wait_times(self._check.helper_pid)
        waited_s = sum(after[thread] - before[thread] for thread in before.keys() & after.keys()) / 1e9
        elapsed_s = now - self._measured_since
        if waited_s < MAX_WAIT_RATIO * elapsed_s:
            return result
        self._starved_since = now if self._starved_since is None else self._starved_since
        if now - self._starved_since >= MAX_EXCUSED_S:
            return result
        reason = f"no free CPU on this host: threads of the check waited {waited_s:.1f} s within {elapsed_s:.1f} s"
        return replace(result, status=CheckStatus.UNKNOWN, detail=f"{result.detail}; {reason}")


def read_cpu_wait_times(pid: int) -> dict[str, int]:
    """Return for how many nanoseconds each thread has waited for a CPU.

    It is empty if the kernel does not count this.
    """
    wait_times: dict[str, int] = {}
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with open(f"/proc/{pid}/task/{thread}/schedstat", "rb") as f:
                wait_times[thread] = int(f.read().split()[1])
    except (OSError, ValueError, IndexError):
        # The process is ending, or the kernel has no figures. What was read still counts.
        pass
    return wait_times

"""Run the checks of one instance, each with its own period."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from yrnode.model.check_result import CheckHistory, CheckResult, CheckStatus, fail, unknown
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.node import background
from yrnode.process.instance import Instance
from yrnode.programs import health_checks
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.checks.cpu_starvation import CpuStarvationGuard
from yrnode.util.failure_counts import FAILURES
from yrnode.util.timing import wait_for_event

if sys.version_info >= (3, 11):
    from asyncio import timeout
else:
    from async_timeout import timeout

STALL_THRESHOLD_S = 0.5
"""If a timeout fires this late, the daemon itself was stalled, and the timeout says nothing about the component."""


@dataclass
class Prober:
    """Runs the checks of one instance.

    `report`: receives (instance, check, result). `get_histories`: the present state of the checks. `offset_s`: see
    `scheduling`.
    """

    instance: Instance
    context: CheckContext
    report: Callable[[str, str, CheckResult], None]
    get_histories: Callable[[], Mapping[str, CheckHistory]]
    offset_s: float

    def __post_init__(self) -> None:
        self._closed = False
        self._first_pass = asyncio.Event()
        """Set and replaced when a check first passes, so that the gates that depend on it run at once."""
        self._running: dict[str, tuple[CheckSpec, asyncio.Task[None]]] = {}
        self._checks: tuple[CheckSpec, ...] = ()
        self.update_checks(self.instance.spec.checks)

    def update_checks(self, checks: tuple[CheckSpec, ...]) -> None:
        """Replace the checks whose settings have changed."""
        if checks is self._checks:
            return
        self._checks = checks
        for name in [name for name, (spec, _) in self._running.items() if spec not in checks]:
            self._running.pop(name)[1].cancel()
        for check in [check for check in checks if check.name not in self._running]:
            name = f"{self.instance.spec.name} {check.name}"
            self._running[check.name] = check, background.start_task(name, partial(self._run, check), may_end=True)

    async def _run(self, spec: CheckSpec) -> None:
        check = health_checks.create_check(self.instance.spec.kind, spec, self.context)
        guard = CpuStarvationGuard(check)
        task = f"run the check {spec.name} of {self.instance.spec.name}"
        answers = f"get a valid response to the check {spec.name} of {self.instance.spec.name}"
        passed = False
        try:
            while not self._closed:
                if self._may_run(spec):
                    with guard.measure_probe(spec.timeout_s):
                        result = await self._probe(check, spec)
                    count_brief_failures(answers, self.get_histories()[spec.name], result)
                    self.report(self.instance.id, spec.name, guard.adjust_result(result))
                    if "no_verdict" in result.measurements:
                        FAILURES.add(task, result.detail)
                    else:
                        FAILURES.end(task)
                had_passed, passed = passed, self.get_histories()[spec.name].passed
                if passed and not had_passed:
                    self._first_pass.set()
                    self._first_pass = asyncio.Event()
                if passed and not spec.runs_when_ready:
                    return
                await self._wait_until_due(check, is_gate=spec.gate and not passed)
        finally:
            FAILURES.forget(task)
            FAILURES.forget(answers)
            with contextlib.suppress(Exception):
                await check.close()

    async def _wait_until_due(self, check: Check, *, is_gate: bool) -> None:
        """A gate delays the start, so it does not wait for the next common turn."""
        if not is_gate:
            await check.wait_until_due(self.offset_s)
        elif self._may_run(check.spec):
            await asyncio.sleep(check.spec.gate_period_s)
        else:
            await wait_for_event(self._first_pass, check.spec.gate_period_s)

    def _may_run(self, spec: CheckSpec) -> bool:
        """Whether the main process has started, and the checks that this one depends on have passed."""
        histories = self.get_histories()
        return self.instance.pid is not None and all(histories[name].passed for name in spec.depends_on)

    async def _probe(self, check: Check, spec: CheckSpec) -> CheckResult:
        histories = self.get_histories()
        is_ready = all(histories[other.name].passed for other in self._checks if other.gate)
        subject = CheckSubject(self.instance.spec.name, self.instance.id, self.instance.pid, is_ready=is_ready)
        started_at = time.monotonic()
        try:
            async with timeout(spec.timeout_s):
                result = await check.run(subject)
        except asyncio.TimeoutError:
            late_s = time.monotonic() - started_at - spec.timeout_s
            if late_s > STALL_THRESHOLD_S:
                result = unknown(
                    Message("yrnode itself was stalled for {:.1f} s", "yrnode 自身停顿了 {:.1f} 秒", late_s),
                    no_verdict=1,
                )
            elif spec.host_only:
                detail = Message(
                    "reading this host's processes or files took more than {:g} s",
                    "读取本机的进程或文件超过 {:g} 秒",
                    spec.timeout_s,
                )
                result = unknown(detail, no_verdict=1)
            else:
                result = fail(Message("no response within {:g} s", "{:g} 秒内无响应", spec.timeout_s), timed_out=1)
        except Exception as e:
            # An error of the check says nothing about the component.
            result = unknown(Message("the check itself failed: {!r}", "检查本身出错：{!r}", e), no_verdict=1)
        return replace(result, duration_s=time.monotonic() - started_at)

    async def close(self) -> None:
        """End all checks."""
        self._closed = True
        await background.cancel_tasks(*(task for _, task in self._running.values()))


def count_brief_failures(subject: str, previous: CheckHistory, result: CheckResult) -> None:
    """Count a server's errors that end before the check's threshold, because nothing else would show them.

    Timeouts do not count, because a healthy server has them under load.
    """
    if result.status is not CheckStatus.OK:
        return
    flags = previous.last_result.measurements
    if previous.passed and not previous.failing and ("answered" in flags or "disconnected" in flags):
        FAILURES.add(subject, previous.last_result.detail, previous.consecutive_failures)
    FAILURES.end(subject)

"""Check whether the main process runs: not stopped, not a zombie and not blocked in the kernel."""

from __future__ import annotations

import asyncio

from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.process import process_table
from yrnode.process.process_tree import ProcessTree
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.checks.work_meter import WorkMeter, add_rest

BLOCKED_LIMIT_S = 3.0
"""A process in state D without CPU time for this long has failed. Short waits for a disk are normal."""


class ProcessStateCheck(Check):
    """Measures for how long processes are stopped (state T) or blocked in the kernel (state D without CPU time)."""

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._blocked: dict[int, tuple[tuple[object, ...], float]] = {}
        self._tree = ProcessTree()

    def get_blocked_s(self, process: process_table.ProcessInfo) -> float:
        """Return for how long the process has been stopped or blocked.

        It is 0 if a debugger has stopped it (state t).
        """
        now = self.get_time()
        if process.state not in "TD":
            self._blocked.pop(process.pid, None)
            return 0.0
        observed = (process.start_ticks, process.state, process.cpu_ticks)
        if self._blocked.get(process.pid, (None, 0.0))[0] != observed:
            self._blocked[process.pid] = (observed, now)
        return now - self._blocked[process.pid][1]


class ProcessCheck(ProcessStateCheck):
    """Checks the state of a component's process. Measurements: `resting_s`, during a start."""

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._meter = WorkMeter()
        self._worked_at = self.get_time()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        result = self._check_state(subject)
        if subject.is_ready:
            return result
        processes = await asyncio.to_thread(self._tree.read_processes, subject.pid)
        now = self.get_time()
        if self._meter.detect_work(processes, now):
            self._worked_at = now
        return add_rest(result, now - self._worked_at)

    def _check_state(self, subject: CheckSubject) -> CheckResult:
        if subject.pid is None:
            return unknown(Message("main process not known yet", "尚未确定主进程"))
        process = process_table.read_process(subject.pid)
        if process is None:
            return fail(Message("pid {} has exited", "pid {} 已退出", subject.pid))
        blocked_s = self.get_blocked_s(process)
        if process.state == "D" and blocked_s >= BLOCKED_LIMIT_S:
            return fail(
                Message("{} blocked in the kernel for {:.0f} s", "{} 已在内核中阻塞 {:.0f} 秒", process, blocked_s)
            )
        if process.state == "t":
            return unknown(Message("{} stopped by a debugger", "{} 被调试器暂停", process))
        return fail(str(process)) if process.state in "TZX" else ok(str(process))

"""Check whether the engine processes of a rank can run: none stopped, none blocked in the kernel."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from dataclasses import replace

from yrnode.model.cause import MAX_DETAIL_LENGTH
from yrnode.model.check_params import ProcessesParams
from yrnode.model.check_result import CheckResult, Measurements, fail, ok, unknown
from yrnode.model.message import Message, join_messages
from yrnode.model.redaction import shorten_text
from yrnode.model.spec import CheckSpec
from yrnode.process import process_table
from yrnode.process.process_table import ProcessInfo
from yrnode.process.process_tree import add_descendants
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.base.checks.process import ProcessStateCheck
from yrnode.programs.vllm.checks.failed_step import FailedStepSearch
from yrnode.programs.vllm.checks.rank_check import RankCheck
from yrnode.programs.vllm.checks.start_work import does_queue_stand_still

STOPPED_PERIOD_LIMIT = 3
BLOCKED_PERIOD_LIMIT = 10
"""In periods of the check: how long a process may be stopped, or blocked or without CPU time."""
# An API server that has used this share of a core in so many periods does more than answer yrnode's checks.
BUSY_PERIODS = 5
BUSY_SHARE = 0.2
BUSY_HOLD_PERIODS = 10
"""It counts as busy for so much longer, because the last result of `health` is still a timeout."""
API_SERVER_TITLE = "VLLM::API"


class EngineCheck(ProcessStateCheck, RankCheck):
    """Checks the engine processes of a rank.

    Measurements: `no_cpu`, 1 if the engine processes and their children have used no CPU time for ten periods. This
    is not a failure, because an idle engine uses none. It is omitted if a rank on another node may be the one that
    computes, or with `server_busy`. `raised`, 1 if the detail is the exception of a worker of a stalled engine.
    """

    params: ProcessesParams
    _cpu_ticks = -1
    _cpu_used_at = 0.0
    _busy_at = -math.inf

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._server_ticks: deque[int] = deque(maxlen=BUSY_PERIODS + 1)
        self._failed_step = FailedStepSearch()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        tree = await asyncio.to_thread(self._tree.read_processes, subject.pid)
        activity = self.get_activity(subject)
        now = self.get_time()
        engines = [p for k in activity.engine_processes if (p := process_table.find_process(k.pid, k.start_ticks))]
        main = [process] if subject.pid and (process := process_table.read_process(subject.pid)) else []
        if self._is_server_busy([*main, *(p for p in engines if p.comm.startswith(API_SERVER_TITLE))], subject):
            self._busy_at = now
        is_busy = now - self._busy_at < BUSY_HOLD_PERIODS * self.spec.period_s
        # Once it is ready, a stopped API server fails `process` and `health`.
        engines += () if subject.is_ready else main
        engine_pids = {process.pid for process in engines}
        helpers = [process for process in tree if process.pid not in engine_pids]
        engines = [_add_time_of_children(process, helpers) for process in engines]
        activity.process_stopped = any(p.state == "T" for p in engines)
        blocked = [(p, s) for p in engines if (s := self.get_blocked_s(p)) >= self._get_limit_s(p)]
        if not engines:
            result = unknown(Message("engine processes not known yet", "尚未确定引擎进程"))
        elif blocked:
            result = fail(
                _describe_processes([Message("{} for {:.0f} s", "{}已持续 {:.0f} 秒", p, s) for p, s in blocked])
            )
        else:
            result = self._add_failed_step(self._check_cpu(engines, is_busy, now), subject)
        measurements = result.measurements | (Measurements(server_busy=1) if is_busy else Measurements())
        if stopped := [self.get_blocked_s(p) for p in engines if p.state == "T"]:
            measurements["stopped_s"] = max(stopped)
        return replace(result, measurements=measurements)

    def _add_failed_step(self, result: CheckResult, subject: CheckSubject) -> CheckResult:
        if not subject.is_ready:
            return result
        engines = self.list_engines(subject)
        found = self._failed_step.find_exception(self.params["log_file"], subject.instance, engines, self.get_time())
        if not found:
            return result
        detail = shorten_text(self.context.redact(found), MAX_DETAIL_LENGTH)
        return unknown(detail, **result.measurements | Measurements(raised=1))

    def _is_server_busy(self, servers: list[ProcessInfo], subject: CheckSubject) -> bool:
        """Whether the API server is busy.

        One that answers nothing is busy if it uses any CPU time, because the host may have little of it.
        """
        self._server_ticks.append(sum(process.cpu_ticks for process in servers))
        used_s = (self._server_ticks[-1] - self._server_ticks[0]) / process_table.TICKS_PER_S
        engines = self.list_engines(subject)
        if engines[0].is_silent:
            return used_s > 0
        if not subject.is_ready and not does_queue_stand_still(engines, self.get_time()):
            # Tests reach the engine. While that polls for a KV transfer, its server uses CPU time too.
            return False
        return used_s >= BUSY_SHARE * BUSY_PERIODS * self.spec.period_s

    def _check_cpu(self, engines: list[ProcessInfo], is_server_busy: bool, now: float) -> CheckResult:
        cpu_ticks = sum(p.cpu_ticks for p in engines)
        # Any use counts, even the polling of Gloo's threads: a long step on the device uses no more than that.
        if cpu_ticks != self._cpu_ticks or is_server_busy:
            self._cpu_ticks = cpu_ticks
            self._cpu_used_at = now
        unused_s = now - self._cpu_used_at
        if unused_s < BLOCKED_PERIOD_LIMIT * self.spec.period_s:
            return ok(Message("engine processes are running", "引擎进程正在运行"))
        # Not the duration: a measurement that changes is published again, and an idle engine has no news.
        detail = Message(
            "no CPU time for {:.0f} s: {}",
            "已 {:.0f} 秒未使用 CPU：{}",
            unused_s,
            _describe_processes([str(p) for p in engines]),
        )
        return ok(detail, no_cpu=1) if self.params["alone"] else ok(detail)

    def _get_limit_s(self, process: ProcessInfo) -> float:
        return (STOPPED_PERIOD_LIMIT if process.state == "T" else BLOCKED_PERIOD_LIMIT) * self.spec.period_s


def _add_time_of_children(engine: ProcessInfo, helpers: list[ProcessInfo]) -> ProcessInfo:
    """Return the engine with the CPU time of its descendants.

    Compilers are programs of their own. A stopped process does not wait for them, so they do not excuse it.
    """
    if engine.state == "T":
        return engine
    return replace(engine, cpu_ticks=sum(process.total_ticks for process in add_descendants([engine], helpers)))


def _describe_processes(processes: list[str]) -> str:
    """Describe the processes in one short line. A rank may have a process for each of sixteen devices."""
    return join_messages(", ", processes[:2]) + (
        Message(" and {} more", " 及另外 {} 个", len(processes) - 2) if len(processes) > 2 else ""
    )

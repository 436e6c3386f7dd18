"""Check whether all engine processes of a rank exist.

`vllm serve` may outlive its engine: for seconds while it serves, and for ever while it starts. The number of
processes depends on the executor and the version of vLLM, so they are collected by title until the rank is ready.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

from yrnode.model.cause import MAX_DETAIL_LENGTH
from yrnode.model.check_params import ProcessesParams
from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.model.message import Message, join_messages
from yrnode.model.redaction import shorten_text
from yrnode.model.spec import CheckSpec
from yrnode.process import process_table
from yrnode.process.process_table import ProcessInfo
from yrnode.process.process_tree import ProcessTree
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.base.checks.work_meter import add_rest
from yrnode.programs.vllm.checks.rank_check import RankCheck
from yrnode.programs.vllm.checks.start_progress import StartProgress
from yrnode.programs.vllm.checks.start_work import StartWork
from yrnode.programs.vllm.logs.engine_errors import find_fatal_exception, read_failure_output
from yrnode.programs.vllm.spec.plugins import TITLE

WORKER_TITLE = "VLLM::Worker"
ROLE_LENGTH = len("VLLM::Eng")


class EngineProcessesCheck(RankCheck):
    params: ProcessesParams
    _reading_log: asyncio.Task[str] | None = None
    _progress: StartProgress | None = None
    _reading_progress: Future[bool] | None = None
    _is_complete = False

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._expected: dict[int, ProcessInfo] = {}
        self._ended_in_start: set[int] = set()
        self._tree = ProcessTree()
        self._start_work = StartWork(self.get_time())

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if self._is_complete:
            return await self._compare_processes(subject)
        tree = await asyncio.to_thread(self._tree.read_processes, subject.pid)
        self._discover(subject, {process.pid: process for process in tree if process.session_id == subject.pid})
        result = add_rest(await self._compare_processes(subject), self._measure_rest_s(subject, tree))
        if self._detect_progress(subject, tree):
            return replace(result, measurements={**result.measurements, "has_progressed": 1})
        return result

    def _detect_progress(self, subject: CheckSubject, tree: list[ProcessInfo]) -> bool:
        """Return the result of the last reading, and begin the next one. A slow mount must not delay the probe."""
        reading = self._reading_progress
        if reading is not None and not reading.done():
            return False
        if self._progress is None:
            model = Path(self.params.get("model", ""))
            self._progress = StartProgress(Path(self.params["log_file"]), subject.instance, model)
        self._reading_progress = self.lane.submit(self._progress.detect_advance, tree, set(self._expected))
        return reading is not None and reading.result()

    def _measure_rest_s(self, subject: CheckSubject, tree: list[ProcessInfo]) -> float:
        """Return for how long the engine processes have done no work.

        The API server is left out, because it works for yrnode's checks.
        """
        is_visible = self._expected and not self.params.get("uses_ray")
        children = [process for process in tree if process.pid != subject.pid and is_visible]
        return self._start_work.measure_rest_s(children, self.list_engines(subject), self.get_time())

    async def _compare_processes(self, subject: CheckSubject) -> CheckResult:
        if not self._expected:
            return unknown(
                Message(
                    "no process of the rank has a title that begins with {}",
                    "该 rank 没有标题以 {} 开头的进程",
                    TITLE,
                )
            )
        current = {known: process_table.read_process(known.pid) for known in self._expected.values()}
        exited = [k for k, p in current.items() if p is None or p.start_ticks != k.start_ticks or p.has_exited]
        if exited:
            self._ended_in_start = set() if subject.is_ready else {process.pid for process in exited}
            exception = await self._read_exception(subject)
            return fail(Message("{}exited: {}", "{}已退出：{}", exception and f"{exception}; ", _describe(exited)))
        stopped = [p for p in current.values() if p is not None and p.state in "tT"]
        return (
            unknown(Message("stopped: {}", "已暂停：{}", _describe(stopped)))
            if stopped
            else ok(Message("running: {}", "运行中：{}", _describe(current)))
        )

    async def _read_exception(self, subject: CheckSubject) -> str:
        """Return the fatal exception in the log. It is empty if the log's mount does not respond in time."""
        if self._reading_log is None:
            path = Path(self.params["log_file"])
            reading = asyncio.to_thread(lambda: find_fatal_exception(read_failure_output(path, subject.instance)))
            self._reading_log = asyncio.create_task(reading)
            await asyncio.wait([self._reading_log], timeout=self.spec.timeout_s / 2)
        exception = self._reading_log.result() if self._reading_log.done() else ""
        return shorten_text(self.context.redact(exception), MAX_DETAIL_LENGTH)

    def _discover(self, subject: CheckSubject, session: dict[int, ProcessInfo]) -> None:
        self._expected |= {p.pid: p for p in session.values() if _is_engine_process(p, session.get(p.ppid))}
        if subject.is_ready:
            # The rank has answered without them.
            self._expected = {pid: p for pid, p in self._expected.items() if pid not in self._ended_in_start}
            self._is_complete = True
            self._reading_log = None
        self.get_activity(subject).engine_processes = list(self._expected.values())


def _is_engine_process(process: ProcessInfo, parent: ProcessInfo | None) -> bool:
    """Whether the process is part of the engine.

    A short-lived child has the title of its parent. Those of a worker are never needed.
    """
    if parent is None or process.has_exited or not process.comm.startswith(TITLE):
        return False
    return not parent.comm.startswith((WORKER_TITLE, process.comm[:ROLE_LENGTH]))


def _describe(processes: Iterable[ProcessInfo]) -> str:
    return join_messages(", ", (Message("{} (pid {})", "{}（pid {}）", p.comm, p.pid) for p in processes))

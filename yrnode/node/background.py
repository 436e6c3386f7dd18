"""The daemon's background tasks. A task that fails is started again, after a growing delay.

If a critical task fails, which keeps the cluster state up to date, the daemon restarts instead: it reads that state
again and adopts its components. Exceptions: the daemon has just started, the task has failed before, or nothing would
start the daemon again.

Every error of yrnode itself is an event at once, also that of a task that runs only once, and of a callback.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import Any

from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.limits import truncate_text
from yrnode.model.message import Message
from yrnode.model.snapshot import NodeProblem
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog
from yrnode.util.scheduling import DAEMON_OFFSET_S, wait_turn
from yrnode.util.timing import compute_backoff

log = logging.getLogger("yrnode.node")

MIN_UPTIME_S = 60.0
"""The daemon restarts only if it has run for this long."""
RECOVERED_S = 300.0
"""A task that has run for this long after a failure has recovered."""
MIN_DELAY_S = 1.0
MAX_DELAY_S = 60.0
REPEAT_S = 60.0
"""The same error of the same work is reported again only after this time."""

Work = Callable[[], Coroutine[Any, Any, None]]


class BackgroundTasks:
    """Runs the tasks, and lists the failed ones in the node state until they have recovered.

    `restart_daemon` ends the daemon if it would be started again, and returns whether it does.
    """

    def __init__(
        self,
        events: EventLog | None = None,
        node_state: NodeState | None = None,
        restart_daemon: Callable[[], bool] = lambda: False,
    ) -> None:
        self._events = events
        self._restart_daemon = restart_daemon
        self._node_state = node_state or NodeState({})
        self._started_at = time.monotonic()
        self._failures: dict[str, NodeProblem | None] = {}
        self._reported_at: dict[tuple[str, str], float] = {}

    async def run_forever(self, name: str, work: Work, *, may_end: bool = False, critical: bool = False) -> None:
        """Run `work` until it is cancelled, and again if it fails. `may_end`: it may return, which ends the task."""
        try:
            while True:
                task = asyncio.create_task(work(), name=name)
                try:
                    if self._failures.get(name):
                        await asyncio.wait({task}, timeout=RECOVERED_S)
                        if not task.done():
                            self._set_failure(name, None)
                    await asyncio.wait({task})
                finally:
                    if not task.done():
                        task.cancel()
                        await asyncio.wait({task})
                error = None if task.cancelled() else task.exception()
                if may_end and error is None and not task.cancelled():
                    return
                delay_s = self._handle_failure(name, error, critical)
                if delay_s is None:
                    return
                await asyncio.sleep(delay_s)
        finally:
            self._set_failure(name, None)

    def _set_failure(self, name: str, failure: NodeProblem | None) -> None:
        self._failures[name] = failure
        report_problems(self._node_state, None, f"task {name}", {name: failure} if failure else {})

    def _handle_failure(self, name: str, error: BaseException | None, critical: bool) -> float | None:
        """Return the seconds until the task is started again, or None if the daemon restarts."""
        now = time.monotonic()
        failure = count_failure(self._failures.get(name), name, self.describe_error(error), now)
        self._set_failure(name, failure)
        delay_s = compute_backoff(MIN_DELAY_S, MAX_DELAY_S, failure.count)
        may_restart = critical and failure.count == 1 and now - self._started_at >= MIN_UPTIME_S
        restarts = may_restart and self._restart_daemon()
        next_step = (
            Message("restarting yrnode; components keep running", "正在重启 yrnode；组件继续运行")
            if restarts
            else Message("retrying in {:g} s", "{:g} 秒后重试", delay_s)
        )
        self._emit_failure(name, error, next_step, EventType.TASK_FAILED)
        return None if restarts else delay_s

    def report_error(
        self, name: str, error: BaseException, next_step: str, event: EventType = EventType.TASK_FAILED
    ) -> None:
        """Report an error of work that `run_forever` does not run. The same error is reported once in `REPEAT_S`."""
        now = time.monotonic()
        self._reported_at = {key: at for key, at in self._reported_at.items() if now - at < REPEAT_S}
        key = name, self.describe_error(error)
        if key not in self._reported_at:
            self._reported_at[key] = now
            self._emit_failure(name, error, next_step, event)

    def handle_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report the error of a callback, which the event loop's default handler would only log."""
        if "handle" in context and "exception" in context:
            self.report_error("callback", context["exception"], "continuing")
        else:
            loop.default_exception_handler(context)

    def describe_error(self, error: BaseException | None) -> str:
        text = Message("it exited unexpectedly", "意外退出") if error is None else f"{type(error).__name__}: {error}"
        return truncate_text(self._node_state.redact(text))

    def _emit_failure(self, name: str, error: BaseException | None, next_step: str, event: EventType) -> None:
        log.error("task %r failed", name, exc_info=error)
        if self._events is not None:
            cause = Cause(
                Reason.INTERNAL_ERROR,
                Message(
                    "task {!r} failed: {}; {}", "任务 {!r} 失败：{}；{}", name, self.describe_error(error), next_step
                ),
            )
            self._events.emit("yrnode", event, cause)


def count_failure(previous: NodeProblem | None, name: str, error: str, now: float) -> NodeProblem:
    """Return the problem of a task or step that has failed once more."""
    cause = Cause(
        Reason.INTERNAL_ERROR, Message("task {!r} of yrnode failed", "yrnode 的任务 {!r} 失败", name), error
    )
    return NodeProblem(cause, now, count=previous.count + 1 if previous else 1, failed_at=now)


TASKS: ContextVar[BackgroundTasks] = ContextVar("tasks")
"""The tasks of the running daemon. Everything that it starts inherits them."""


def install_tasks(tasks: BackgroundTasks) -> None:
    """Use them for everything that is started from now on, and for the errors of the running loop."""
    TASKS.set(tasks)
    asyncio.get_running_loop().set_exception_handler(tasks.handle_loop_error)


def _get_tasks() -> BackgroundTasks:
    return TASKS.get(None) or BackgroundTasks()


def describe_error(error: BaseException) -> str:
    """Return one line without secrets."""
    return _get_tasks().describe_error(error)


def report_error(name: str, error: BaseException, next_step: str, event: EventType = EventType.TASK_FAILED) -> None:
    """Emit the event of an internal error. `next_step`: what yrnode does about it."""
    _get_tasks().report_error(name, error, next_step, event)


@contextlib.contextmanager
def continue_after_error(name: str) -> Iterator[None]:
    """Report and suppress the error of a step, so that the following ones still run."""
    try:
        yield
    except Exception as e:
        report_error(name, e, Message("continuing without it", "已跳过并继续运行"))


def start_once(name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Run `work` once, and report its error."""

    def report_result(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            report_error(name, error, Message("continuing without it", "已跳过并继续运行"))

    task = asyncio.create_task(work, name=name)
    task.add_done_callback(report_result)
    return task


def start_task(name: str, work: Work, *, may_end: bool = False, critical: bool = False) -> asyncio.Task[None]:
    """Run a task until it is cancelled. See `BackgroundTasks.run_forever`."""
    return asyncio.create_task(_get_tasks().run_forever(name, work, may_end=may_end, critical=critical), name=name)


def start_periodic_task(
    name: str,
    work: Work,
    period_s: float,
    offset_s: float = DAEMON_OFFSET_S,
    is_needed: Callable[[], object] = lambda: True,
) -> asyncio.Task[None]:
    """Run `work` once per period until the task is cancelled. See `scheduling.wait_turn`."""

    async def repeat() -> None:
        while True:
            await work()
            await wait_turn(period_s, offset_s, is_needed)

    return start_task(name, repeat)


def start_critical_task(name: str, work: Work) -> asyncio.Task[None]:
    """Run a task whose failure restarts the daemon."""
    return start_task(name, work, critical=True)


def run_in_background(tasks: set[asyncio.Task[None]], name: str, work: Coroutine[Any, Any, None]) -> None:
    """Run `work` once. While it runs, the task is in `tasks`: asyncio itself keeps no reference."""
    task = start_once(name, work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)


async def cancel_tasks(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks, wait for their end, and log their errors."""
    for task in tasks:
        task.cancel()
    for task, result in zip(tasks, await asyncio.gather(*tasks, return_exceptions=True), strict=True):
        if isinstance(result, Exception):
            log.error("task %r failed", task.get_name(), exc_info=result)

"""A background task fails: either it starts again and is listed, or the daemon restarts and adopts its components."""

from __future__ import annotations

import asyncio
import logging

import pytest

from tests.support.waiting import scale, until
from yrnode.model.redaction import Redactor
from yrnode.node import background
from yrnode.node.background import BackgroundTasks
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.log import configure_logging

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "MIN_DELAY_S", 0.01)
    monkeypatch.setattr(background, "RECOVERED_S", 0.2)


class FailingTask:
    """A task that fails with `errors`, one after another (None: it returns), and then runs."""

    def __init__(self, *errors: BaseException | None) -> None:
        self.state, self.restarts = NodeState({}), 0
        self.tasks = BackgroundTasks(EventLog(None), self.state, self.restart_daemon)
        self.errors = list(errors)
        self.runs = 0
        self.closed = False

    def restart_daemon(self) -> bool:
        self.restarts += 1
        return True

    async def work(self) -> None:
        self.runs += 1
        if self.errors:
            error = self.errors.pop(0)
            if error is not None:
                raise error
            return
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            self.closed = True

    def start(self, *, critical: bool = True) -> asyncio.Task[None]:
        return asyncio.create_task(self.tasks.run_forever("job", self.work, critical=critical))


async def test_a_failed_task_starts_again_and_is_listed_until_it_has_recovered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    lab = FailingTask(OverflowError("inf"), None, asyncio.CancelledError())
    task = lab.start()
    await until(lambda: lab.runs == 4)
    assert lab.state.failed_tasks["job"].count == 3
    errors = [r for r in caplog.records if r.levelname == "ERROR"]
    assert len(errors) == 3
    assert errors[0].exc_info is not None
    await until(lambda: not lab.state.failed_tasks)
    task.cancel()
    await asyncio.wait({task})
    assert lab.closed, "a cancelled task may clean up"
    assert lab.runs == 4


async def test_the_delays_double_up_to_a_limit() -> None:
    lab = FailingTask()
    delays = [lab.tasks._handle_failure("job", ValueError("x"), False) for _ in range(20)]
    assert delays[:3] == [0.01, 0.02, 0.04]
    assert delays[-1] == background.MAX_DELAY_S


async def test_a_critical_task_restarts_the_daemon_once_that_has_run_for_a_minute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab = FailingTask(ValueError("x"), ValueError("y"))
    task = lab.start()
    await until(lambda: lab.runs == 3)
    assert lab.restarts == 0, "the daemon has just started"
    task.cancel()
    await asyncio.wait({task})
    monkeypatch.setattr(background, "MIN_UPTIME_S", 0.0)
    lab.errors = [ValueError("z")]
    await asyncio.wait({lab.start()}, timeout=scale(5))
    assert (lab.restarts, lab.runs) == (1, 4)


async def test_another_task_never_restarts_the_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "MIN_UPTIME_S", 0.0)
    lab = FailingTask(ValueError("x"))
    task = lab.start(critical=False)
    await until(lambda: lab.runs == 2)
    assert (lab.restarts, lab.state.failed_tasks["job"].count) == (0, 1)
    task.cancel()
    await asyncio.wait({task})


async def test_the_error_is_redacted_and_of_limited_length(capfd: pytest.CaptureFixture[str]) -> None:
    logger, redact = logging.getLogger(), Redactor(["s3cret-value"])
    before = logger.handlers[:], logger.level
    configure_logging(redact=redact)
    try:
        events, state = EventLog(None), NodeState({}, redact=redact)
        error = ValueError("s3cret-value " + "long " * 100_000)
        BackgroundTasks(events, state)._handle_failure("job", error, False)
        logger.handlers[0].flush()
    finally:
        logger.handlers[:], level = before
        logger.setLevel(level)
    line = capfd.readouterr().err.splitlines()[0]
    for text in (state.failed_tasks["job"].cause.detail, events.list_events_after(0)[0].message, line):
        assert "ValueError: " in text
        assert "s3cret" not in text
        assert len(text) < 2500

"""Which exceptions in the log of a rank explain its stall."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from yrnode.programs.vllm.checks import failed_step
from yrnode.programs.vllm.logs import engine_errors

EXCEPTION = "RuntimeError: a planted fault"
STEP = "WorkerProc hit an exception."
NOW = 1000.0


def create_lines(at, headline=STEP):
    texts = (headline, "Traceback (most recent call last):", '  File "runner.py", line 5, in step', EXCEPTION)
    return [f"(Worker_TP1 pid=71) ERROR 01-20 {at} [multiproc_executor.py:903] {text}" for text in texts]


def create_thread_lines(name):
    texts = (f"Exception in thread {name}:", "Traceback (most recent call last):", '  File "a.py", line 5, in run')
    return [f"(Worker_TP1 pid=71) {text}" for text in (*texts, EXCEPTION)]


def run_at_once(function):
    future = Future()
    future.set_result(function())
    return future


@pytest.fixture
def log(monkeypatch):
    """The lines of the rank's log at 12:01:00."""
    lines = []
    monkeypatch.setattr(engine_errors, "time", SimpleNamespace(strftime=lambda _: "20 12:01:00"))
    monkeypatch.setattr(failed_step, "threads", SimpleNamespace(POOL=SimpleNamespace(submit=run_at_once)))
    monkeypatch.setattr(failed_step, "read_failure_output", lambda *_: lines)
    return lines


def find(search, stalled_s, now=NOW):
    """The first probe begins the search, and the second one has its result."""
    engine = SimpleNamespace(worked_at=now - stalled_s, stall_threshold_s=10.0, get_stalled_s=lambda _: stalled_s)
    search.find_exception("rank.log", "i", [engine], now)
    return search.find_exception("rank.log", "i", [engine], now)


@pytest.mark.parametrize(
    ("lines", "stalled_s", "expected"),
    [
        pytest.param(create_lines("12:00:40"), 20, EXCEPTION, id="after the last work"),
        pytest.param(create_lines("12:00:00"), 20, "", id="survived"),
        pytest.param(create_lines("12:00:58"), 2, "", id="no stall"),
        pytest.param(create_lines("20:00:40"), 20, "", id="another time zone"),
        pytest.param(create_lines("12:00:40", "Exception in ASGI application"), 20, "", id="of a request"),
        pytest.param(create_thread_lines("WorkerAsyncOutputCopy"), 20, EXCEPTION, id="the output thread"),
        pytest.param(create_thread_lines("KVCacheSendingThread"), 20, "", id="a connector's thread"),
    ],
)
def test_only_a_failed_step_without_later_work_counts(log, lines, stalled_s, expected):
    log += lines
    assert find(failed_step.FailedStepSearch(), stalled_s) == expected


def test_an_exception_is_found_late_in_a_stall_and_does_not_count_for_the_next(log):
    search = failed_step.FailedStepSearch()
    assert find(search, 40) == ""
    log += create_lines("12:00:20")
    assert find(search, 80, NOW + 40) == EXCEPTION
    assert find(search, 10, NOW + 60) == ""

"""Blocked calls delay neither other calls nor the end of the process."""

import asyncio
import subprocess
import sys
import threading

import pytest

from tests.support.waiting import scale
from yrnode.util.threads import Lane, ThreadPool, call_in_parallel


def test_blocked_calls_do_not_use_up_the_pool():
    pool, thawed = ThreadPool(), threading.Event()
    blocked = [pool.submit(thawed.wait) for _ in range(50)]
    assert pool.submit(int, "7").result(scale(20)) == 7
    thawed.set()
    assert all(call.result(scale(20)) for call in blocked)


def test_a_blocked_call_does_not_keep_the_process():
    script = "import time; from yrnode.util.threads import POOL; POOL.submit(time.sleep, 600)"
    subprocess.run([sys.executable, "-c", script], timeout=scale(30), check=True)


async def test_behind_a_blocked_call_only_the_latest_runs_even_if_its_caller_gave_up():
    lane, began, thawed, written = Lane(), threading.Event(), threading.Event(), []
    lane.submit(lambda: (began.set(), thawed.wait()))
    assert began.wait(scale(20))
    replaced = lane.submit(written.append, 1)
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(lane.run(written.append, 2), 0.05)
    assert written == []
    thawed.set()
    replaced.result(scale(20))
    assert written == [2]


async def test_a_lane_works_after_an_error():
    lane = Lane()
    with pytest.raises(ValueError, match="x"):
        await lane.run(int, "x")
    assert await lane.run(int, "7") == 7


def test_parallel_calls_are_yielded_as_they_end_and_an_error_stops_no_other():
    thawed = threading.Event()
    ended = call_in_parallel({"slow": thawed.wait, "bad": lambda: int("x"), "last": lambda: 7}, limit=2)
    name, future = next(ended)
    assert (name, type(future.exception())) == ("bad", ValueError)
    assert next(ended)[1].result() == 7
    thawed.set()
    assert [name for name, _ in ended] == ["slow"]


def test_no_call_starts_beyond_the_limit_or_after_the_timeout():
    thawed, began = threading.Event(), threading.Event()
    assert list(call_in_parallel({"blocked": thawed.wait, "next": began.set}, limit=1, timeout_s=0.1)) == []
    thawed.set()
    assert not began.wait(0.1)

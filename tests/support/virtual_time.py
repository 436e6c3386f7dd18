"""Virtual time for an asynchronous test, with the mark `virtual_time`.

The clock stands still while anything works, and jumps to the next timer when everything waits. So a wait costs
nothing, and no timeout expires because the machine is busy or paused. Sockets on loopback and threads are real.

While the test has a child process, waits take their real time, and only they move the clock.
A child that the tests of an earlier file have left does not count.
A thread that waits for something outside the process, or in `time.sleep`, finds that the clock has jumped.
"""

import asyncio
import inspect
import os
import threading
import time

import pytest

TICK_S = 1e-6
"""Each reading moves the clock this far, so that two readings differ."""
THREAD_POLL_S = 0.001
_THREADS = "/proc/self/task"
_read_real_time = time.monotonic
_CHILDREN_BEFORE = pytest.StashKey[set[int]]()


class VirtualClock:
    def __init__(self, select, earlier_children):
        self._select = select
        self._earlier_children = earlier_children
        self._now = _read_real_time()
        self._epoch = time.time() - self._now

    def read(self):
        self._now += TICK_S
        return self._now

    def read_wall_time(self):
        return self._epoch + self.read()

    def work_for(self, seconds):
        """Move the clock as work would that blocks the event loop for so long."""
        self._now += seconds

    def select(self, timeout):
        """Wait for the event loop's sockets. `timeout` is the time until its next timer, or None without any."""
        if (events := self._select(0)) or timeout == 0:
            return events
        if timeout is None or _list_children() - self._earlier_children:
            return self._wait(timeout)
        # Loopback delivers a packet before `send` returns, so only another thread can still cause an event.
        while _has_busy_thread():
            if events := self._select(THREAD_POLL_S):
                return events
        if not (events := self._select(0)):
            self._now += timeout
        return events

    def _wait(self, timeout):
        began_at = _read_real_time()
        events = self._select(timeout)
        waited_s = _read_real_time() - began_at
        self._now += waited_s if timeout is None else min(waited_s, timeout)
        return events


def _read_threads(name, without=None):
    """Yield the file with this name of each thread. That of a thread that has just ended is empty."""
    for thread in map(int, os.listdir(_THREADS)):
        if thread == without:
            continue
        try:
            with open(f"{_THREADS}/{thread}/{name}", "rb", buffering=0) as file:
                yield file.readall()
        except OSError:
            yield b""


def _list_children():
    try:
        # This is much cheaper than the files, and reaps nothing.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return set()
    return {int(pid) for children in _read_threads("children") for pid in children.split()}


def _has_busy_thread():
    others = _read_threads("stat", without=threading.get_native_id())
    # One that has just ended may have left a result.
    return any(not stat or stat.rpartition(b")")[2].split()[0] in b"RD" for stat in others)


@pytest.fixture
async def virtual_clock(request):
    selector = asyncio.get_running_loop()._selector
    clock = VirtualClock(selector.select, request.node.getparent(pytest.File).stash[_CHILDREN_BEFORE])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(selector, "select", clock.select)
        patch.setattr(time, "monotonic", clock.read)
        patch.setattr(time, "time", clock.read_wall_time)
        yield clock


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if _CHILDREN_BEFORE not in (stash := item.getparent(pytest.File).stash):
        stash[_CHILDREN_BEFORE] = _list_children()


def pytest_itemcollected(item):
    if item.get_closest_marker("virtual_time") and inspect.iscoroutinefunction(item.obj):
        # It comes first, so that the timers of the other fixtures have this clock too.
        item.fixturenames.insert(0, "virtual_clock")

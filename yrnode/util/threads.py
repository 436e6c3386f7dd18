"""Threads for calls that may never return. Every use of a file is one, because its mount may stop answering.

    await asyncio.to_thread(...)    for a caller that waits as long as it takes
    Lane().submit(...)              for a caller that does not wait, or gives up and tries again

So each caller blocks at most one thread, and the pool needs no limit that blocked calls could use up.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from functools import partial
from itertools import islice
from queue import SimpleQueue
from typing import Any, TypeVar

MAX_IDLE_THREADS = 8
FLUSH_TIMEOUT_S = 5.0
"""How long the end of the process waits for writes."""
SIGNAL_PERIOD_S = 0.5
T = TypeVar("T")
_Call = tuple[Future[Any], Callable[[], Any]]


class ThreadPool(ThreadPoolExecutor):
    """Runs calls in daemon threads, so that a blocked one delays neither other calls nor the end of the process.

    asyncio requires the base class.
    """

    def __init__(self) -> None:
        super().__init__()
        self._calls: SimpleQueue[_Call] = SimpleQueue()
        self._changed = threading.Condition()
        self._thread_count = self._unfinished_count = 0

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        with self._changed:
            self._unfinished_count += 1
            if self._unfinished_count > self._thread_count:
                # If the host allows no further thread, the call waits for an existing one.
                with contextlib.suppress(RuntimeError):
                    threading.Thread(target=self._run_calls, name="pool", daemon=True).start()
                    self._thread_count += 1
        self._calls.put((future, partial(fn, *args, **kwargs)))
        return future

    def _run_calls(self) -> None:
        while True:
            _run_call(*self._calls.get())
            with self._changed:
                self._unfinished_count -= 1
                self._changed.notify_all()
                if self._thread_count - self._unfinished_count > MAX_IDLE_THREADS:
                    self._thread_count -= 1
                    return

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Wait for unfinished calls, for a limited time. The pool remains usable."""
        with self._changed:
            self._changed.wait_for(lambda: not self._unfinished_count, FLUSH_TIMEOUT_S if wait else 0)


POOL = ThreadPool()
"""The shared pool of threads, which is also the default executor of the daemon's event loop."""


class Lane:
    """Runs one call at a time. At most one more waits: a later call replaces it, and both callers get its result.

    That suits writing the latest state to a file, and reading a file again and again.
    """

    def __init__(self, pool: ThreadPool = POOL) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._waiting: _Call | None = None
        self._is_running = False
        self._latest: Future[Any] | None = None

    def submit(self, function: Callable[..., T], *args: Any) -> Future[T]:
        with self._lock:
            future = self._latest = self._waiting[0] if self._waiting else Future()
            self._waiting = future, partial(function, *args)
            was_running = self._is_running
            self._is_running = True
        if not was_running:
            self._pool.submit(self._run_calls)
        return future

    async def run(self, function: Callable[..., T], *args: Any) -> T:
        """Call the function in a thread, and return its result. The call continues if the caller is cancelled."""
        future = self.submit(function, *args)
        await wait_until_done(future)
        return future.result()

    def flush(self) -> None:
        """Block until all calls have returned, for a limited time."""
        if self._latest is not None:
            wait([self._latest], FLUSH_TIMEOUT_S)

    def _run_calls(self) -> None:
        while True:
            with self._lock:
                call = self._waiting
                self._waiting = None
                self._is_running = call is not None
            if call is None:
                return
            _run_call(*call)


def _run_call(future: Future[T], function: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as e:
            future.set_exception(e)


def call_with_timeout(function: Callable[[], T], timeout_s: float) -> T | None:
    """Call a function in a thread, and return None if it has not ended in time.

    It is for commands, which have no event loop.
    """
    future = POOL.submit(function)
    return future.result() if wait([future], timeout_s).done else None


def call_in_parallel(
    calls: Mapping[str, Callable[[], T]], limit: int, timeout_s: float = math.inf
) -> Iterator[tuple[str, Future[T]]]:
    """Run up to `limit` calls at a time, and yield the name and the future of each when it has ended.

    A call starts only while the caller iterates, and none after the timeout. A blocked one does not delay the end of
    the process. It is for commands, which have no event loop.
    """
    deadline = time.monotonic() + timeout_s
    waiting = iter(calls.items())
    running: dict[Future[T], str] = {}
    while (remaining_s := deadline - time.monotonic()) > 0:
        for name, call in islice(waiting, limit - len(running)):
            future: Future[T] = Future()
            running[future] = name
            threading.Thread(target=_run_call, args=(future, call), daemon=True).start()
        if not running:
            return
        # A signal that reaches another thread does not interrupt a wait, and is handled only after it.
        for ended in wait(running, min(remaining_s, SIGNAL_PERIOD_S), FIRST_COMPLETED).done:
            yield running.pop(ended), ended


def call_when_done(future: Future[Any], callback: Callable[[], object]) -> None:
    """Call `callback` on the running event loop when the future is done, unless the loop is closed by then."""
    # Not at the top: the first process of a container uses this module too, and asyncio needs 6 MB.
    import asyncio

    loop = asyncio.get_running_loop()

    def schedule(_: object) -> None:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(callback)

    future.add_done_callback(schedule)


async def wait_until_done(future: Future[Any], timeout_s: float | None = None) -> bool:
    """Return whether the call has ended in time. It is never cancelled, and its error is not raised."""
    import asyncio

    if not future.done():
        done = asyncio.get_running_loop().create_future()
        call_when_done(future, partial(done.set_result, None))
        await asyncio.wait([done], timeout=timeout_s)
    return future.done()

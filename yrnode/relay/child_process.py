"""Run a function in a forked process, while the event loop goes on.

A thread would not do, because parsers hold the GIL. A fork needs no copy of the arguments, runs the same code even
after an upgrade of the files, and returns all its memory at its end.
"""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import signal
from collections.abc import Callable
from typing import IO, Any, NoReturn, TypeVar, cast

T = TypeVar("T")
TIMEOUT_S = 60
_FIRST_INHERITED_FILE = 3


async def run_in_child(function: Callable[[], T]) -> T:
    """Return or raise what the function does. Its side effects are lost, and a cancellation kills it.

    Raises OSError if the process cannot start, or ends without a result.
    """
    loop = asyncio.get_running_loop()
    pid, pipe = _start_child(function)
    try:
        result = await loop.run_in_executor(None, _read_result, pipe)
    finally:
        os.kill(pid, signal.SIGKILL)
        loop.run_in_executor(None, os.waitpid, pid, 0)
    if not isinstance(result, Exception):
        return cast("T", result)
    try:
        raise result
    finally:
        # A reference cycle through the traceback would keep the function's arguments in memory.
        del result


def _start_child(function: Callable[[], object]) -> tuple[int, IO[bytes]]:
    """Return the ID of the new process, and the pipe that has its result."""
    reading_end, writing_end = os.pipe()
    try:
        pid = os.fork()
        if not pid:
            _run_and_exit(function, writing_end)
    except OSError:
        os.close(reading_end)
        raise
    finally:
        os.close(writing_end)
    return pid, os.fdopen(reading_end, "rb")


def _run_and_exit(function: Callable[[], object], output: int) -> NoReturn:
    try:
        _detach_from_parent(output)
        try:
            result = function()
        except Exception as e:
            result = e
        with os.fdopen(output, "wb") as pipe:
            pickle.dump(result, pipe)
    finally:
        os._exit(0)


def _detach_from_parent(output: int) -> None:
    # A collection would copy the parent's pages, and run its finalizers.
    gc.disable()
    signal.set_wakeup_fd(-1)
    # A connection that the parent closes must not stay open here.
    last_file = max(map(int, os.listdir("/proc/self/fd")))
    os.closerange(_FIRST_INHERITED_FILE, output)
    os.closerange(output + 1, last_file + 1)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(TIMEOUT_S)


def _read_result(pipe: IO[bytes]) -> Any:
    with pipe:
        try:
            return pickle.load(pipe)  # noqa: S301  only the child writes to the pipe
        except (EOFError, pickle.UnpicklingError):
            raise ChildProcessError("the process ended without a result") from None

"""Child processes. They are forked before large modules are imported, so each needs only a few megabytes."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import time
import traceback
from collections.abc import Callable, Iterable
from typing import Any

from yrnode.fake_vllm.process_titles import write_log_record

PR_SET_PDEATHSIG = 1


def fork_child(run: Callable[..., int], *args: Any, close: Iterable[socket.socket]) -> int:
    """Run a function in a child process, which closes some sockets first. Return its pid."""
    pid = os.fork()
    if pid:
        return pid
    exit_code = 1
    try:
        for sock in close:
            sock.close()
        exit_code = run(*args)
    except BaseException:
        write_log_record("ERROR", traceback.format_exc())
    os._exit(exit_code)


def end_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def list_descendants(pid: int) -> list[int]:
    try:
        with open(f"/proc/{pid}/task/{pid}/children", encoding="ascii") as f:
            children = [int(word) for word in f.read().split()]
    except OSError:
        return []
    return children + [descendant for child in children for descendant in list_descendants(child)]


def terminate_children(pids: Iterable[int], number: int, timeout_s: float) -> None:
    """Send a signal to child processes and their descendants, and wait for the children."""
    children = list(pids)
    for pid in children + [descendant for child in children for descendant in list_descendants(child)]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
    deadline = time.monotonic() + timeout_s
    while children and time.monotonic() < deadline:
        children = [pid for pid in children if not _reap(pid)]
        if children:
            time.sleep(0.005)


def _reap(pid: int) -> bool:
    """Return whether a child has ended."""
    try:
        return os.waitpid(pid, os.WNOHANG)[0] == pid
    except ChildProcessError:
        return True

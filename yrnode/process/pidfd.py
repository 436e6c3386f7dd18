"""Descriptors of processes, on every build of Python.

A Python that was compiled for a kernel before 5.3, such as conda's, lacks the functions even on a new kernel. Then
the system calls are made directly.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
from collections.abc import Iterator

# These numbers are the same on x86_64 and aarch64.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_PIDFD_GETFD = 438
_LIBC = ctypes.CDLL(None, use_errno=True)


def open_pidfd(pid: int) -> int | None:
    """Open a pidfd, or return None if the kernel or a filter of system calls provides none.

    Raises ProcessLookupError if the process is gone.
    """
    try:
        return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else _call_kernel(_PIDFD_OPEN, pid, 0)
    except ProcessLookupError:
        raise
    except OSError:
        return None


@contextlib.contextmanager
def use_pidfd(pid: int) -> Iterator[int | None]:
    """Yield the result of `open_pidfd`, which is closed at the end of the block."""
    pidfd = open_pidfd(pid)
    try:
        yield pidfd
    finally:
        if pidfd is not None:
            os.close(pidfd)


def send_signal(pid: int, pidfd: int | None, number: int) -> None:
    """Signal a process by its descriptor if that is possible, else by its pid."""
    if pidfd is None:
        os.kill(pid, number)
        return
    try:
        if hasattr(signal, "pidfd_send_signal"):
            signal.pidfd_send_signal(pidfd, number)
        else:
            _call_kernel(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)
    except ProcessLookupError:
        raise
    except OSError:
        # A filter may allow only one of the two system calls.
        os.kill(pid, number)


def copy_descriptor(pidfd: int, fd: int) -> int:
    """Duplicate a descriptor of another process. OSError without Linux 5.6, or the right to trace the process."""
    return _call_kernel(_PIDFD_GETFD, pidfd, fd, 0)


def _call_kernel(*arguments: int) -> int:
    result: int = _LIBC.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result

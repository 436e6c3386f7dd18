"""Adds the pidfd functions to a Python that was built without them, as conda's is. The first releases need them."""

import ctypes
import os
import signal

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_P_PIDFD = 3
_LIBC = ctypes.CDLL(None, use_errno=True)


def _call_kernel(*arguments):
    result = _LIBC.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def install():
    vars(os).setdefault("P_PIDFD", _P_PIDFD)
    vars(os).setdefault("pidfd_open", lambda pid: _call_kernel(_PIDFD_OPEN, pid, 0))
    vars(signal).setdefault("pidfd_send_signal", lambda fd, sent: _call_kernel(_PIDFD_SEND_SIGNAL, fd, sent, 0, 0))

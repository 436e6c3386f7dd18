"""Keep the daemon's resident memory near what it uses."""

import contextlib
import ctypes

_M_ARENA_MAX = -8


def share_one_heap() -> None:
    """Make glibc use one heap for all threads that start from now on. Other C libraries keep their defaults.

    Otherwise each thread gets a heap that keeps its own peak, and their sum grows over thousands of restarts.
    """
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)

"""Make glibc return freed memory to the system: its defaults are too generous for a daemon that mostly sleeps."""

from __future__ import annotations

import contextlib
import ctypes

_M_TRIM_THRESHOLD = -1
_M_ARENA_MAX = -8
TRIM_THRESHOLD_BYTES = 64 * 1024
MAX_ARENAS = 2


def limit_malloc_arenas() -> None:
    """Call this before threads exist. Does nothing with another libc."""
    libc = ctypes.CDLL(None)
    with contextlib.suppress(AttributeError):
        libc.mallopt(_M_ARENA_MAX, MAX_ARENAS)
        libc.mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)

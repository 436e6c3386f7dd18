"""Let glibc reuse the memory of large bodies, and return it after a peak. Other C libraries keep their defaults."""

from __future__ import annotations

import contextlib
import ctypes
import gc

MAX_HEAP_BLOCK_BYTES = 4 << 20
MAX_SPARE_BYTES = 16 << 20
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


def keep_spare_memory() -> None:
    """Make glibc keep freed memory for reuse.

    By default, glibc returns a body's pages to the kernel, and the next request has a page fault for each.
    """
    libc = ctypes.CDLL(None)
    with contextlib.suppress(AttributeError):
        libc.mallopt(_M_MMAP_THRESHOLD, MAX_HEAP_BLOCK_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, MAX_SPARE_BYTES)


def trim_heap() -> None:
    gc.collect()
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)

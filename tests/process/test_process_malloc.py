"""Freed memory is returned to the system."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import ctypes, sys
from yrnode.process.malloc import limit_malloc_arenas

sbrk = ctypes.CDLL(None).sbrk
sbrk.restype = ctypes.c_void_p
if sys.argv[1] == "limited":
    limit_malloc_arenas()
# After a large block was freed, glibc keeps as much.
bytearray(20 << 20)
blocks = [bytearray(b"x" * 100_000) for _ in range(150)]
heap_end = sbrk(0)
del blocks
print(sbrk(0) < heap_end)
"""


def does_the_heap_shrink(how: str) -> bool:
    return subprocess.check_output([sys.executable, "-c", PROGRAM, how], text=True, timeout=60) == "True\n"


def test_freed_memory_is_returned_to_the_system() -> None:
    assert does_the_heap_shrink("limited")
    assert not does_the_heap_shrink("default"), "otherwise the limit has no effect"

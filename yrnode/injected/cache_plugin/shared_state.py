"""The state that the scheduler and the workers of one engine share, in a mapped file that the daemon reads too.

Each of them writes only its own slot, so no process ever waits for another one.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, TypeVar

FILE_PREFIX = "cache-breaker-1."
"""The name of an engine's state file, before its data-parallel rank. The number is the layout's version."""
_TEXT_BYTES = 400

Operation = Literal["lookup", "load", "save"]
Result = Literal["succeeded", "failed", "missed", "skipped"]
_AnySlot = TypeVar("_AnySlot", bound=ctypes.Structure)


class SlotCounts(ctypes.Structure):
    _fields_ = (
        ("succeeded", ctypes.c_uint64),
        ("failed", ctypes.c_uint64),
        ("missed", ctypes.c_uint64),
        ("skipped", ctypes.c_uint64),
    )


class Slot(ctypes.Structure):
    _fields_ = (
        ("lookup", SlotCounts),
        ("load", SlotCounts),
        ("save", SlotCounts),
        ("is_open", ctypes.c_uint64),
        ("is_disabled", ctypes.c_bool),  # Then `defect` has the reason.
        ("openings", ctypes.c_uint64),
        ("suspect_step", ctypes.c_uint64),  # The latest step whose load has failed, or may have.
        ("error_at_ns", ctypes.c_uint64),
        ("error", ctypes.c_char * _TEXT_BYTES),
        ("defect", ctypes.c_char * _TEXT_BYTES),
    )


class SharedState:
    def __init__(self, slots: Sequence[Slot], own_index: int) -> None:
        self._slots = slots
        self.own = self._slots[own_index]
        # The slot may be that of a replaced worker, whose probe has ended with it.
        self.own.is_open = False
        self._lock = threading.Lock()

    @property
    def is_open(self) -> bool:
        return any(slot.is_open or slot.is_disabled for slot in self._slots)

    @property
    def is_disabled(self) -> bool:
        return any(slot.is_disabled for slot in self._slots)

    @property
    def suspect_step(self) -> int:
        return max(int(slot.suspect_step) for slot in self._slots)

    def count(self, operation: Operation, result: Result) -> None:
        counts = getattr(self.own, operation)
        with self._lock:
            setattr(counts, result, getattr(counts, result) + 1)

    def record_error(self, text: str) -> None:
        self.own.error = _encode(text)
        self.own.error_at_ns = time.monotonic_ns()

    def disable_cache(self, reason: str) -> None:
        """Open the breaker until the rank restarts, because a failed load could no longer be contained."""
        defect = f"{reason}, so the rank serves without the external cache until it restarts"
        self.own.defect = self.own.defect or _encode(defect)
        self.own.is_disabled = True


def map_slots(path: Path, kind: type[_AnySlot], count: int) -> list[_AnySlot]:
    """Map a file that other processes map too, and return it as `count` structures. It is created if missing."""
    size = count * ctypes.sizeof(kind)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        # Otherwise a full disk would kill the process at its first write.
        os.posix_fallocate(descriptor, 0, size)
        memory = mmap.mmap(descriptor, size)
    finally:
        os.close(descriptor)
    return list((kind * count).from_buffer(memory))


def parse_slots(content: bytes, kind: type[_AnySlot]) -> list[_AnySlot]:
    count = len(content) // ctypes.sizeof(kind)
    return list((kind * count).from_buffer_copy(content))


def _encode(text: str) -> bytes:
    return " ".join(text.split()).encode(errors="replace")[:_TEXT_BYTES]

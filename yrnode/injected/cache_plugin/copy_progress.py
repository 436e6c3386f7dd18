"""Show the daemon that a long load or save advances, since none of vLLM's counters moves meanwhile.

Each worker of an engine writes its own slot of a mapped file. All times are those of `time.monotonic`.
"""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from yrnode.injected.cache_plugin.shared_state import Operation

PROGRESS_PREFIX = "cache-copies-1."
"""The name of an engine's progress file, before its data-parallel rank. The number is the layout's version."""
LONG_S = 2.0
"""The duration from which a copy counts as progress.

Shorter copies explain no stall, and those of yrnode's own tests would even hide that the clients are stuck.
"""

Copy = Callable[[slice], list[str] | None]
"""A function that copies a slice of a call's blocks. A load returns the keys that it has not found."""


class ProgressSlot(ctypes.Structure):
    _fields_ = (
        ("load_began_at", ctypes.c_double),  # Of the running batch, or 0.
        ("save_began_at", ctypes.c_double),
        ("blocking_at", ctypes.c_double),
        ("background_at", ctypes.c_double),
        ("is_in_lockstep", ctypes.c_bool),
    )


@dataclass(frozen=True)
class EngineCopies:
    """When the long copies of an engine last advanced, or 0."""

    blocking_at: float = 0.0
    """The last progress of a copy for which a step waits."""
    background_at: float = 0.0
    """The last progress of a background load, during which the engine runs further steps."""
    is_in_lockstep: bool = False
    """Whether the other engines of its group wait for its steps."""


class CopyProgress:
    """Records the copies of one worker, which has at most one load and one save at a time."""

    def __init__(self, slot: ProgressSlot) -> None:
        self._slot = slot
        self._waiting_since: dict[Operation, float] = {}
        """Since when the current step has waited for each operation."""
        self._background_at = 0.0

    def begin_step(self) -> None:
        """Publish the progress of background loads.

        Only a new step does so, or they would hide a hung forward pass.
        """
        self._slot.background_at = self._background_at

    def wait_for(self, operation: Operation, wait: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call `wait`, a connector method that waits for copies, and record meanwhile that they block the step."""
        self._waiting_since[operation] = time.monotonic()
        try:
            return wait(*args, **kwargs)
        finally:
            self._waiting_since.pop(operation, None)

    def watch(self, operation: Operation, copy: Copy) -> Copy:
        """Return a wrapper of `copy` that records the beginning of each batch, and each complete one as progress."""
        called_at = time.monotonic()

        def copy_batch(part: slice) -> list[str] | None:
            setattr(self._slot, f"{operation}_began_at", time.monotonic())
            try:
                missing = copy(part)
            finally:
                setattr(self._slot, f"{operation}_began_at", 0.0)
            if not missing:
                self._record_batch(operation, called_at)
            return missing

        return copy_batch

    def _record_batch(self, operation: Operation, called_at: float) -> None:
        now = time.monotonic()
        if now - self._waiting_since.get(operation, now) >= LONG_S:
            self._slot.blocking_at = now
        elif operation == "load" and now - called_at >= LONG_S:
            self._background_at = now


def combine_slots(slots: Sequence[ProgressSlot]) -> EngineCopies:
    """Return when the copies of an engine's workers last advanced.

    The times are capped at the beginning of the oldest running batch, because one stuck worker blocks the engine.
    """
    running = [began_at for slot in slots for began_at in (slot.load_began_at, slot.save_began_at) if began_at]
    return EngineCopies(
        blocking_at=min([max((slot.blocking_at for slot in slots), default=0.0), *running]),
        background_at=min([max((slot.background_at for slot in slots), default=0.0), *running]),
        is_in_lockstep=any(slot.is_in_lockstep for slot in slots),
    )

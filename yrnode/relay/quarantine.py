"""Track the requests that may have crashed an engine, to find the poison request. Each is known by its body's hash.

Example: 192 requests have just begun when an engine raises an exception, and one of them is a poison request.

    crash   requests that were sent    their state afterwards
    1       all 192                    SUSPECT
    2       a batch of 24 suspects     ISOLATED, and the batches without a crash are CLEAR
    3       one isolated request       BLOCKED, and the others are CLEAR

Halving the batches instead would crash an engine at each step.

A hang takes minutes to detect, so there is no such search for it: all requests that were on two hung ranks are HUNG.
"""

from __future__ import annotations

import mmap
import struct
import time
from enum import IntEnum

_ENTRY = struct.Struct("16sBd")
_ENTRIES = 1 << 16


class QuarantineState(IntEnum):
    CLEAR = 0
    HELD = 1  # it has failed early, and its copies wait until the cause is known
    SUSPECT = 2  # it had just begun when an engine raised, and is sent again in a batch
    ISOLATED = 3  # an engine has raised during its batch, and it is sent again alone
    HUNG = 4  # two ranks in a row have hung with it, and it is refused
    BLOCKED = 5  # an engine has raised while it was sent alone, and it is refused

    @property
    def is_suspected(self) -> bool:
        return self in (QuarantineState.SUSPECT, QuarantineState.ISOLATED)


def choose_state_after_crash(batch_size: int) -> QuarantineState:
    """Return the new state of a request that had just begun when an engine crashed.

    `batch_size` is the size of its batch of suspects, or 0 if it was not a suspect.
    """
    if batch_size == 0:
        return QuarantineState.SUSPECT
    if batch_size == 1:
        return QuarantineState.BLOCKED
    return QuarantineState.ISOLATED


class Quarantine:
    """The quarantine states of all requests, in shared memory. Create it before the relay's processes fork."""

    def __init__(self) -> None:
        self._table = mmap.mmap(-1, _ENTRY.size * _ENTRIES)

    def get_state(self, fingerprint: str) -> QuarantineState:
        found, state, until = _ENTRY.unpack_from(self._table, _locate(fingerprint))
        if state and found.hex() == fingerprint and time.monotonic() < until:
            return QuarantineState(state)
        return QuarantineState.CLEAR

    def escalate(self, fingerprint: str, state: QuarantineState, duration_s: float) -> None:
        """Set the state, unless a copy of the request has caused a higher one."""
        if state >= self.get_state(fingerprint):
            self._write(fingerprint, state, duration_s)

    def release(self, fingerprint: str, *states: QuarantineState) -> None:
        """Clear the request if it has one of these states."""
        if self.get_state(fingerprint) in states:
            self._write(fingerprint, QuarantineState.CLEAR, 0.0)

    def _write(self, fingerprint: str, state: QuarantineState, duration_s: float) -> None:
        # This may replace the entry of another request, which is rare.
        until = time.monotonic() + duration_s
        _ENTRY.pack_into(self._table, _locate(fingerprint), bytes.fromhex(fingerprint), state, until)


def _locate(fingerprint: str) -> int:
    return int(fingerprint, 16) % _ENTRIES * _ENTRY.size

"""Which requests may be sent when. All processes of a relay share this, so it is created before they fork."""

from __future__ import annotations

import asyncio
import fcntl
import mmap
import struct
import time
from contextlib import ExitStack
from enum import IntEnum

from yrnode.relay.messages import RelaySettings

POLL_PERIOD_S = 0.05
_ENTRY = struct.Struct("16sBd")
_ENTRIES = 1 << 16


class QuarantineState(IntEnum):
    CLEAR = 0
    HELD = 1  # it has failed early, and the cause is not known yet
    SUSPECT = 2  # it had just begun when an engine raised
    DEADLY = 3


class Quarantine:
    def __init__(self, settings: RelaySettings) -> None:
        self._table = mmap.mmap(-1, _ENTRY.size * _ENTRIES)
        self._lock_file = f"{settings.run_dir}/permit.lock"
        self._places = asyncio.Semaphore(settings.divide(settings.max_resuming))
        self._single_place = asyncio.Semaphore()

    def get_state(self, fingerprint: str) -> QuarantineState:
        found, quarantine_state, until = _ENTRY.unpack_from(self._table, _locate(fingerprint))
        return (
            QuarantineState(quarantine_state)
            if found.hex() == fingerprint and time.monotonic() < until
            else QuarantineState.CLEAR
        )

    def set_state(self, fingerprint: str, quarantine_state: QuarantineState, duration_s: float = 0.0) -> None:
        """It may replace that of another request, which is rare."""
        until = time.monotonic() + duration_s
        _ENTRY.pack_into(self._table, _locate(fingerprint), bytes.fromhex(fingerprint), quarantine_state, until)

    async def take_permit(self, permit: ExitStack, *, alone: bool) -> None:
        """Wait until a broken request may be sent again. Its permit lasts until the stack is closed."""
        places = self._single_place if alone else self._places
        await places.acquire()
        permit.callback(places.release)
        file = permit.enter_context(open(self._lock_file, "a"))  # noqa: ASYNC230, SIM115  run_dir is local
        while True:
            try:
                return fcntl.flock(file, (fcntl.LOCK_EX if alone else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            except BlockingIOError:
                await asyncio.sleep(POLL_PERIOD_S)


def _locate(fingerprint: str) -> int:
    return int(fingerprint, 16) % _ENTRIES * _ENTRY.size

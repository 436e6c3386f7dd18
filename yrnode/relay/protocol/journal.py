"""The content of a ledger, and its journal: a file in `run_dir` that the process maps into its memory.

The journal has a header and two halves. The valid half has a `LedgerState` and then its changes, each as a line of
JSON. One store to the header publishes a change, or switches to the other half. So a process may be killed between
any two instructions, and a change needs no system call.

A checkpoint is a `LedgerState` alone. It is stored data, so fields may only be added, with a default.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
from pathlib import Path
from typing import Annotated, BinaryIO, Literal, NamedTuple

import msgspec
from msgspec import Raw, Struct

from yrnode.relay.protocol.token_usage import NO_COUNTS

HALF_BYTES = 4 << 20
FIRST_FIELDS = 12
"""The length of `OpenedRequest.record`."""
FILE_MODE = 0o600
_HEADER_BYTES = 8
_LENGTH_BITS = 32
_MAX_READS = 8

GapCause = Literal[
    "crash",  # the process was killed or has crashed. Its open requests are lost, and their tokens are unknown
    "reboot",  # only a checkpoint has outlasted the process, so the sums lack the requests after it
    "disk",  # the access log has not taken the lines. The sums are complete
    "off",  # the access log was off. The sums are complete
]
TOKEN_GAPS: tuple[GapCause, ...] = ("crash", "reboot")
"""The causes of the gaps in which the sums lack tokens."""


class LedgerGap(Struct, frozen=True):
    """A period in which requests have arrived whose records or tokens are missing, in seconds since the epoch."""

    since: float
    until: float
    cause: GapCause
    requests: int
    """How many requests are known to be affected. After a crash or a reboot, these are the lost ones."""


def build_gap(arrivals: list[float], cause: GapCause) -> LedgerGap:
    return LedgerGap(min(arrivals), max(arrivals), cause, len(arrivals))


class OpenedRequest(Struct, array_like=True, tag="opened"):
    """A request has been accepted. A later change with the same number replaces this one."""

    number: int
    model: str
    """The model under which it is summed."""
    record: tuple[str, float, str, int | None, str, str, str, str, str, bool, bool, int]
    """The first fields of its `RequestRecord`."""


class EndedRequest(Struct, array_like=True, tag="ended"):
    number: int
    time: float
    """The arrival."""
    ended_at: float
    key: str
    model: str
    counts: tuple[int, ...]
    """What it adds to the sums: the `counts` of a `UsageRow`, and then 1 if it is lost. Empty if it adds nothing."""
    line: Raw
    """Its record for the access log, or null."""


class UnwrittenLine(NamedTuple):
    """The record of an ended request that the access log may not have yet. Its text has no line break."""

    time: float
    ended_at: float
    text: Raw


class SettledLines(Struct, array_like=True, tag="settled"):
    """So many of the oldest lines no longer wait. `gap`: requests that the access log will never have."""

    count: int
    gap: LedgerGap | None = None


LedgerChange = OpenedRequest | EndedRequest | SettledLines
NO_LINE = Raw(b"null")
_CHANGES = msgspec.json.Decoder(LedgerChange)
_MAX_PAUSE_S = 60.0
"""Unlogged requests that are further apart get separate gaps, up to `_MAX_GAPS`."""
_MAX_GAPS = 100
_Counts = Annotated[list[int], msgspec.Meta(min_length=len(NO_COUNTS) + 1, max_length=len(NO_COUNTS) + 1)]


class LedgerState(Struct):
    instance: str
    """The instance of the relay."""
    saved_at: float
    """The last time at which the process is known to have run."""
    sums: dict[int, dict[str, dict[str, _Counts]]] = {}
    """By hour, key and model: the sums of the `counts` of `EndedRequest`."""
    open: dict[int, OpenedRequest] = {}
    lines: list[UnwrittenLine] = []
    gaps: list[LedgerGap] = []
    is_closed: bool = False
    """Whether the process has ended its use of the ledger, instead of dying."""

    @property
    def is_final(self) -> bool:
        return self.is_closed and not (self.open or self.lines)

    def apply(self, change: LedgerChange) -> None:
        if isinstance(change, OpenedRequest):
            self.open[change.number] = change
        elif isinstance(change, EndedRequest):
            self.open.pop(change.number, None)
            self.saved_at = change.ended_at
            if change.line != NO_LINE:
                self.lines.append(UnwrittenLine(change.time, change.ended_at, change.line))
            if change.counts:
                self.add_counts(change.time, change.key, change.model, change.counts)
        else:
            del self.lines[: change.count]
            if change.gap:
                self.add_gap(change.gap)

    def add_counts(self, arrival: float, key: str, model: str, counts: tuple[int, ...]) -> None:
        models = self.sums.setdefault(int(arrival // 3600) * 3600, {}).setdefault(key, {})
        models[model] = list(map(int.__add__, models.get(model) or (*NO_COUNTS, 0), counts))

    def add_gap(self, gap: LedgerGap) -> None:
        """Add a gap, or widen the last one. A log that is off has a single gap, however rare the requests are."""
        last = self.gaps[-1] if self.gaps else None
        is_endless = gap.cause == "off" or len(self.gaps) >= _MAX_GAPS
        if last and last.cause == gap.cause and (is_endless or gap.since - last.until < _MAX_PAUSE_S):
            since, until = min(last.since, gap.since), max(last.until, gap.until)
            self.gaps[-1] = LedgerGap(since, until, gap.cause, last.requests + gap.requests)
        else:
            self.gaps.append(gap)


class JournalWriter:
    """Writes a journal. If its file cannot be created, or its state is too large, readers find no journal."""

    def __init__(self, path: Path) -> None:
        self._memory: mmap.mmap | None = None
        self._generation = 0
        self._start = 0
        self._length = 0
        with contextlib.suppress(OSError):
            self._memory = _map_new_file(path, _HEADER_BYTES + 2 * HALF_BYTES)
            self._header = memoryview(self._memory)[:_HEADER_BYTES].cast("Q")

    def append(self, change: bytes) -> bool:
        """Add a change. Return False if the half is full, so that it needs a `restart`."""
        if self._memory is None or not self._length:
            return True
        length = self._length + len(change)
        if length > HALF_BYTES:
            return False
        self._memory[self._start + self._length : self._start + length] = change
        self._length = length
        self._header[0] = self._generation << _LENGTH_BITS | length
        return True

    def restart(self, state: bytes) -> None:
        """Begin the other half with this state."""
        if self._memory is not None:
            self._generation = (self._generation + 1) % (1 << _LENGTH_BITS)
            self._start = _find_half(self._generation)
            # With less room for changes, most of the time would go into restarts.
            self._length = len(state) if len(state) <= HALF_BYTES * 7 // 8 else 0
            self._memory[self._start : self._start + self._length] = state[: self._length]
            self._header[0] = self._generation << _LENGTH_BITS | self._length


def _map_new_file(path: Path, size: int) -> mmap.mmap:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, FILE_MODE)
    try:
        # A write to a page without space would end the process with SIGBUS.
        os.posix_fallocate(fd, 0, size)
        return mmap.mmap(fd, size)
    except OSError:
        path.unlink()
        raise
    finally:
        os.close(fd)


def _find_half(generation: int) -> int:
    return _HEADER_BYTES + generation % 2 * HALF_BYTES


def read_journal(file: BinaryIO) -> bytes:
    """Return the valid part of a journal, which may be in use. It is empty if there is none."""

    def read_header() -> tuple[int, int]:
        return divmod(int.from_bytes(os.pread(file.fileno(), _HEADER_BYTES, 0), sys.byteorder), 1 << _LENGTH_BITS)

    for _ in range(_MAX_READS):
        generation, length = read_header()
        data = os.pread(file.fileno(), min(length, HALF_BYTES), _find_half(generation))
        if read_header()[0] == generation:
            return data
    return b""


def decode_state(data: bytes) -> LedgerState | None:
    """Return the state of a journal or a checkpoint, or None if that is damaged."""
    first, _, changes = data.partition(b"\n")
    try:
        state = msgspec.json.decode(first, type=LedgerState)
        for change in _CHANGES.decode_lines(changes):
            state.apply(change)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None
    return state

"""Read the relay's access log while the relay writes and rotates it. Every function blocks, and may raise OSError."""

from __future__ import annotations

import contextlib
import io
import math
import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, pairwise, takewhile
from pathlib import Path
from typing import BinaryIO, TypeVar

from pydantic import TypeAdapter, ValidationError

from yrnode.process.paths import open_regular
from yrnode.relay.protocol.access_log import FIRST_LINE_FILE, MISSED_KEY, MissedLines, hash_line, list_log_files
from yrnode.relay.protocol.request_record import RequestRecord

MAX_LINE_BYTES = 1 << 20
_BLOCK_BYTES = 1 << 16
_SAMPLES = 32
"""At how many places a search for a period samples a file, and then each part in which the period begins."""
_MIN_PART_BYTES = 1 << 20
_DISORDER_S = 300.0
"""How much later than others a request may be logged, because its process had to wait for the disk."""
_RECORD_START = b'{"id":'
"""A record has this only at its beginning, since JSON escapes the quotes in a text."""
RECORD = TypeAdapter(RequestRecord)
_MISSED = re.compile(rb',"%s":(\[[^]"]*\])\}$' % MISSED_KEY.encode())
_MISSED_LINES = TypeAdapter(MissedLines)

T = TypeVar("T")
LogFiles = Sequence[BinaryIO | None]
"""The open files of the log. The newest comes first, and a missing one is None."""


@contextlib.contextmanager
def open_log(directory: Path) -> Iterator[LogFiles]:
    """Open all files at once, so that a later rotation neither hides nor repeats one."""
    files: dict[object, BinaryIO | None] = {}
    with contextlib.ExitStack() as stack:
        for path in list_log_files(directory):
            try:
                file = stack.enter_context(open_regular(path))
            except FileNotFoundError:
                files[path] = None
            else:
                files[os.fstat(file.fileno()).st_ino] = file
        yield list(files.values())


def read_blocks(files: Iterable[BinaryIO | None], since: float = 0.0, offset: int = 0) -> Iterator[bytes]:
    """Yield the content of the files in blocks of whole lines. A line is cut after `MAX_LINE_BYTES`.

    Large parts whose requests have ended before `since` are left out, and so are the first `offset` bytes of a file.
    """
    for file in filter(None, files):
        size = os.fstat(file.fileno()).st_size
        for start, end in _list_parts(file, offset, size, since) if since else [(offset, size)]:
            file.seek(start)
            while (left := end - file.tell()) > 0 and (block := file.read(min(left, _BLOCK_BYTES))):
                yield _complete_last_line(file, block)


def _complete_last_line(file: BinaryIO, block: bytes) -> bytes:
    """Read the rest of the block's last line. Leave that line out if the relay is still writing it."""
    whole = block.rfind(b"\n") + 1
    if whole == len(block):
        return block
    block += file.readline(MAX_LINE_BYTES - (len(block) - whole))
    if block.endswith((b"\n", b"\0")) or len(block) - whole >= MAX_LINE_BYTES:
        return block
    return block[:whole] if _select_files([file], time.time()) else block


def _list_parts(file: BinaryIO, start: int, end: int, since: float) -> Iterator[tuple[int, int]]:
    """Yield the ranges of whole lines that may have requests which have ended after `since`.

    A request is logged at its end, but the clock may have jumped back, so one bisection would miss lines.
    """
    count = min(_SAMPLES, (end - start) // _MIN_PART_BYTES)
    if count < 2:
        yield start, end
        return
    samples = [_sample_end_time(file, start + (end - start) * number // count, end) for number in range(count)]
    samples[0] = start, samples[0][1]
    samples.append((end, _sample_end_time(file, end - _BLOCK_BYTES // 4, end)[1]))
    for (first, first_time), (last, last_time) in pairwise(samples):
        if not first_time <= last_time < since - _DISORDER_S:
            is_in_period = min(first_time, last_time) >= since - _DISORDER_S
            yield from [(first, last)] if is_in_period else _list_parts(file, first, last, since)


def _sample_end_time(file: BinaryIO, offset: int, limit: int) -> tuple[int, float]:
    """Return where the next line begins, and when its request has ended. A damaged line may have any time."""
    file.seek(offset)
    file.readline(min(MAX_LINE_BYTES, limit - offset))
    start = file.tell()
    ended_at = _read_end_time(file.readline(MAX_LINE_BYTES))
    return start, math.inf if ended_at is None else ended_at


def _read_end_time(line: bytes) -> float | None:
    record = parse_line(RECORD, line)
    return record.time + record.duration_s if record else None


def is_torn(text: bytes) -> bool:
    """Return whether a line lacks its beginning or its end, or has zeros, as after a power cut."""
    return not text.count(_RECORD_START) == text.count(b"}\n") == text.count(b"\n") or b"\0" in text


def separate_records(text: bytes) -> bytes:
    """Begin a new line for each record that was appended to a torn one. This adds empty lines."""
    return text.replace(_RECORD_START, b"\n" + _RECORD_START)


class DamageFinder:
    """Finds the periods in which the requests of damaged lines have ended. It gets all blocks, oldest first."""

    def __init__(self) -> None:
        self._periods: list[tuple[float, float]] = []
        self._last_lines = b""
        """Text that ends with the last whole line."""
        self._damaged_since: float | None = None

    def add_block(self, block: bytes, *, may_be_damaged: bool) -> None:
        if not may_be_damaged and self._damaged_since is None:
            self._last_lines = block
            return
        for line in filter(bytes.strip, select_lines(block)):
            if (ended_at := _read_end_time(line)) is not None:
                self._end_period(ended_at)
                self._last_lines = line
            elif self._damaged_since is None:
                self._damaged_since = _read_end_time(self._last_lines.rstrip().rpartition(b"\n")[2]) or 0.0

    def list_periods(self) -> list[tuple[float, float]]:
        self._end_period(time.time())
        return self._periods

    def _end_period(self, until: float) -> None:
        if self._damaged_since is not None:
            self._periods.append((min(self._damaged_since, until), max(self._damaged_since, until)))
            self._damaged_since = None


def select_lines(block: bytes, needle: bytes = b"") -> Iterable[bytes]:
    """Return the lines of a block that contain the needle, with their line breaks."""
    if not needle:
        return io.BytesIO(block)
    return [line for line in io.BytesIO(block) if needle in line] if needle in block else []


def _read_lines(files: Iterable[BinaryIO | None]) -> Iterator[bytes]:
    return chain.from_iterable(map(select_lines, read_blocks(files)))


class LogPosition:
    """Remembers which lines of a log were read."""

    def __init__(self) -> None:
        self._offsets: dict[bytes, int] = {}
        """By the first line of each file. A name changes with each rotation, and an inode is soon used again."""

    def read_new_lines(self, files: LogFiles, since: float) -> Iterator[bytes]:
        """Yield the complete lines that no earlier call has yielded, oldest first, without a torn one in front."""
        by_first_line = {next(_read_lines([file]), b""): file for file in _select_files(reversed(files), since)}
        self._offsets = {line: self._offsets.get(line, 0) for line in by_first_line}
        for first_line, file in by_first_line.items():
            file.seek(self._offsets[first_line])
            for line in iter(partial(file.readline, MAX_LINE_BYTES), b""):
                is_being_written = not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES
                if is_being_written or not first_line.endswith(b"\n"):
                    break
                self._offsets[first_line] += len(line)
                yield line[max(0, line.rfind(_RECORD_START)) :]


def _select_files(files: Iterable[BinaryIO | None], since: float) -> list[BinaryIO]:
    # A file's time may lag behind the clock, or be rounded down.
    return [file for file in files if file and os.fstat(file.fileno()).st_mtime + 2 >= since]


def parse_line(kind: TypeAdapter[T], line: bytes) -> T | None:
    """Return the request of a line, or None if that is damaged."""
    try:
        return kind.validate_json(line)
    except ValidationError:
        return None


def read_missed(line: bytes) -> MissedLines | None:
    """Return the requests that the line reports as not logged."""
    found = line.endswith(b"]}\n") and _MISSED.search(line, line.rfind(b',"'))
    return parse_line(_MISSED_LINES, found[1]) if found else None


def list_missed(block: bytes) -> list[MissedLines]:
    """List the requests that the lines of a block report as not logged."""
    return list(filter(None, map(read_missed, select_lines(block, MISSED_KEY.encode()))))


def find_beginning(directory: Path, files: LogFiles) -> float | None:
    """Return the time since which the log has no hole, or None if no line was rotated out or removed."""
    unbroken = list(takewhile(bool, files))
    lines = _read_lines(reversed(unbroken))
    first_line = next(lines, b"")
    try:
        with open_regular(directory / FIRST_LINE_FILE) as file:
            is_whole = file.readline(MAX_LINE_BYTES) == hash_line(first_line)
    except FileNotFoundError:
        # The log is empty, or was begun by 0.6.0. It then loses its first file after all are in use.
        is_whole = not all(files) and not any(files[len(unbroken) :])
    if is_whole:
        return None
    first = next(filter(None, (parse_line(RECORD, line) for line in chain([first_line], lines))), None)
    # A request is logged at its end, so one that has arrived earlier may be in a lost file.
    return first.time + first.duration_s if first else time.time()

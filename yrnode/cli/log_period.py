"""Find the part of a log that was written in a period, by a binary search for the times of its lines.

A line without a time stays with the line above it. The lines around a start and at the end of a file may have been
written much later than that, and often explain a crash, so they are included if they may be in the period.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import BinaryIO

from yrnode.process.instance_output import COLOUR, HEADER_PREFIX
from yrnode.util.moments import find_line_time

MAX_TAIL_BYTES = 16 * 1024**2
"""The most bytes that are read at once. A file may have no line breaks, or be sparse and terabytes long."""
_BLOCK_BYTES = 64 * 1024
_STAMP_BYTES = 300
"""How much of a line's beginning may hold its time."""
_DISORDER_S = 5
"""How far the times in a log may be out of order, since several processes write to it."""


@dataclass(frozen=True)
class LogPart:
    """The bytes of an open file from `begin` to `end`."""

    file: BinaryIO
    begin: int
    end: int


@dataclass(frozen=True)
class _Boundary:
    """The first line with a time at or after a moment, and the lines without a time above it."""

    offset: int
    """Where that line begins, or the end of the file if there is none."""
    untimed: int
    """Where the lines without a time begin."""
    header: int | None
    """Where the last start of the component among those lines begins."""


def select_period(parts: Iterable[LogPart], since: float | None, until: float | None) -> list[LogPart]:
    """Narrow whole files, oldest first, to a period. It includes the whole second of each end, as vLLM's times do."""
    selected = []
    has_ended = False
    for part in parts:
        begin, end = part.begin, part.end
        if since is not None:
            # A file's time may lag behind the clock, or be rounded down.
            if os.fstat(part.file.fileno()).st_mtime + 2 < since:
                continue
            first = _find_boundary(part, math.floor(since))
            may_be_later = first.header is not None or first.offset == part.end or first.untimed == part.begin
            begin = first.untimed if may_be_later else first.offset
        if until is not None:
            last = _find_boundary(part, math.floor(until) + 1)
            if has_ended and last.untimed == part.begin:
                continue
            if last.offset < part.end:
                has_ended = True
                end = last.offset if last.header is None else last.header
        selected.append(LogPart(part.file, begin, max(begin, end)))
    return selected


def read_all_lines(parts: Sequence[LogPart]) -> Iterator[bytes]:
    """Return the lines of consecutive parts, oldest first."""
    lines = [(each for _, line in _read_lines(part) for each in line.splitlines()) for part in parts]
    # The newest file is read first, because a rotation may truncate it while a pager waits.
    return itertools.chain(*lines[:-1], *map(list, lines[-1:]))


def read_last_lines(parts: Sequence[LogPart], count: int, is_shown: Callable[[bytes], bool]) -> list[bytes]:
    """Return the last lines of consecutive parts, oldest first."""
    lines: list[bytes] = []
    for part in reversed(parts):
        if len(lines) < count:
            size = min(part.end - part.begin, MAX_TAIL_BYTES)
            part.file.seek(part.end - size)
            shown = filter(is_shown, reversed(part.file.read(size).splitlines()))
            lines = list(itertools.islice(shown, min(count - len(lines), size)))[::-1] + lines
    return lines


def _find_boundary(part: LogPart, moment: float) -> _Boundary:
    written_before = os.fstat(part.file.fileno()).st_mtime
    untimed = _skip_earlier_lines(part, moment - _DISORDER_S, written_before)
    header = None
    for offset, line in _read_lines(LogPart(part.file, untimed, part.end)):
        at = _read_time(line, written_before)
        if at is None:
            header = offset if line.startswith(HEADER_PREFIX) else header
        elif at >= moment:
            return _Boundary(offset, untimed, header)
        else:
            untimed, header = offset + len(line), None
    return _Boundary(part.end, untimed, header)


def _skip_earlier_lines(part: LogPart, moment: float, written_before: float) -> int:
    """Return the offset of one of the last lines before the moment, or the beginning of the part."""
    low, high = part.begin, part.end
    while high - low > _BLOCK_BYTES:
        middle = (low + high) // 2
        # The first line is incomplete.
        lines = itertools.islice(_read_lines(LogPart(part.file, middle, high)), 1, None)
        times = ((offset, at) for offset, line in lines if (at := _read_time(line, written_before)) is not None)
        offset, found = next(times, (high, math.inf))
        if found < moment:
            low = offset
        else:
            high = middle
    return low


def _read_lines(part: LogPart) -> Iterator[tuple[int, bytes]]:
    """Yield each line with its offset."""
    offset = part.file.seek(part.begin)
    while offset < part.end and (line := part.file.readline(min(MAX_TAIL_BYTES, part.end - offset))):
        # A writer that does not append leaves a hole in a truncated file.
        text = line.lstrip(b"\0")
        offset += len(line)
        if text:
            yield offset - len(text), text
        else:
            offset = part.file.seek(_find_data(part, offset))


def _find_data(part: LogPart, offset: int) -> int:
    with contextlib.suppress(OSError):
        return part.file.seek(offset, os.SEEK_DATA)
    return part.end


def _read_time(line: bytes, written_before: float) -> float | None:
    return find_line_time(COLOUR.sub("", line[:_STAMP_BYTES].decode("utf-8", "replace")), written_before)

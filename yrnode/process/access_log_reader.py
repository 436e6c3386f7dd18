"""Read the relay's access log while the relay writes and rotates it. Every function blocks, and may raise OSError."""

from __future__ import annotations

import contextlib
import io
import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, takewhile
from pathlib import Path
from typing import BinaryIO, TypeVar

from pydantic import TypeAdapter, ValidationError

from yrnode.process.paths import open_regular
from yrnode.relay.protocol.access_log import FIRST_LINE_FILE, MISSED_KEY, MissedLines, hash_line, list_log_files
from yrnode.relay.protocol.request_record import RequestRecord

MAX_LINE_BYTES = 1 << 20
_BLOCK_BYTES = 1 << 16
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


def read_blocks(files: Iterable[BinaryIO | None]) -> Iterator[bytes]:
    """Yield the content of the files in blocks of whole lines. A line is cut after `MAX_LINE_BYTES`."""
    for file in filter(None, files):
        file.seek(0)
        while block := file.read(_BLOCK_BYTES):
            last_line = block[block.rfind(b"\n") + 1 :]
            yield block + file.readline(MAX_LINE_BYTES - len(last_line))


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
        """Yield the complete lines that no earlier call has yielded, oldest first."""
        by_first_line = {next(_read_lines([file]), b""): file for file in _select_files(reversed(files), since)}
        self._offsets = {line: self._offsets.get(line, 0) for line in by_first_line}
        for first_line, file in by_first_line.items():
            file.seek(self._offsets[first_line])
            for line in iter(partial(file.readline, MAX_LINE_BYTES), b""):
                is_being_written = not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES
                if is_being_written or not first_line.endswith(b"\n"):
                    break
                self._offsets[first_line] += len(line)
                yield line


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

"""The files of the access log, which has each `RequestRecord` as a line of JSON.

All processes of a relay append to one file, and rotate it themselves, so its size is also limited without a daemon.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import time
import zlib
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import msgspec

from yrnode.relay.protocol.journal import SettledLines, UnwrittenLine, build_gap
from yrnode.relay.protocol.line_writer import write_all
from yrnode.relay.protocol.messages import AccessLogSettings
from yrnode.relay.protocol.request_record import RequestRecord

DIRECTORY = "requests"
"""The name of the access log's directory below `log_dir`. It belongs to the relay's user."""
MARK_FILE = ".yrnode"
"""The file that marks the directory as created by yrnode. Any other directory keeps its owner, and is not purged."""
FILE = "access.jsonl"
FIRST_LINE_FILE = ".first-line"
"""The file with a checksum of the first line that the log has ever had. It shows whether older lines are gone."""
MISSED_KEY = "missed"
"""The key with which a line of 0.7.0 reports earlier requests that are not in the log: a `MissedLines`."""
BATCH_LINES = 256
MAX_DELAY_S = 240.0
"""How long a line waits for a full disk. A search for a period relies on the rough order of the log."""
_NAMES = (FILE, f"{FILE}.1", f"{FILE}.2", f"{FILE}.3")
_MODE = 0o640
_MAX_OPENINGS = 8


class MissedLines(NamedTuple):
    """A number of requests that are not in the log, and the times of their first and last arrival."""

    requests: int
    since: float
    until: float


def encode_record(record: RequestRecord) -> bytes:
    """Encode a line without its line break. This rounds the record's times, which harms none of its other readers."""
    record.time = _round_time(record.time)
    record.wait_s = _round_time(record.wait_s)
    record.duration_s = _round_time(record.duration_s)
    record.ttft_s = record.ttft_s and _round_time(record.ttft_s)
    for attempt in record.attempts:
        attempt.began_s = _round_time(attempt.began_s)
        attempt.duration_s = _round_time(attempt.duration_s)
        attempt.ttft_s = attempt.ttft_s and _round_time(attempt.ttft_s)
    return msgspec.json.encode(record)


def _round_time(seconds: float) -> float:
    """Round to microseconds. With a number of digits, `round` would take several times as long."""
    return round(seconds * 1e6) / 1e6


def write_batch(settings: AccessLogSettings, lines: Sequence[UnwrittenLine]) -> tuple[SettledLines, str]:
    """Write the lines, or give up those that do not wait for free space. Also return the error. This blocks."""
    arrivals = [line.time for line in lines]
    if not settings["max_bytes"]:
        return SettledLines(len(lines), build_gap(arrivals, "off")), ""
    try:
        data = b"\n".join([*(line.text for line in lines), b""])
        append_lines(Path(settings["directory"]), settings["max_bytes"], data)
    except OSError as e:
        may_recover = e.errno in (errno.ENOSPC, errno.EDQUOT)
        ages_s = (abs(time.time() - line.ended_at) for line in lines)
        count = next((index for index, age_s in enumerate(ages_s) if may_recover and age_s < MAX_DELAY_S), len(lines))
        return SettledLines(count, build_gap(arrivals[:count], "disk") if count else None), str(e)
    return SettledLines(len(lines)), ""


def hash_line(line: bytes) -> bytes:
    return b"%08x\n" % zlib.crc32(line.rstrip())


def list_log_files(directory: Path) -> list[Path]:
    """List the paths of the access log and its rotated files, newest first. They need not exist."""
    return [directory / name for name in _NAMES]


def append_lines(directory: Path, max_bytes: int, data: bytes) -> None:
    """Append all lines to the access log or none, and rotate it if it is full. This blocks, and may raise OSError.

    `max_bytes` is for all files together. The file is opened for each call, so an operator may move or remove it at
    any time.
    """
    files = list_log_files(directory)
    for _ in range(_MAX_OPENINGS):
        fd = os.open(files[0], os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, _MODE)
        try:
            # Some network file systems have no locks. A rotation may then cost the oldest file too early.
            with contextlib.suppress(OSError):
                fcntl.flock(fd, fcntl.LOCK_EX)
            info = os.fstat(fd)
            if not _is_named(files[0], info):
                # Another process has rotated it meanwhile.
                continue
            if not info.st_size or info.st_size + len(data) <= max_bytes // len(files):
                _append_whole(fd, data, info.st_size)
                if not info.st_size and not files[1].exists():
                    _record_first_line(directory, data.partition(b"\n")[0])
                return
            _rotate(files)
        finally:
            os.close(fd)
    raise OSError(f"{files[0]} is replaced again and again")


def _record_first_line(directory: Path, line: bytes) -> None:
    """Create `FIRST_LINE_FILE`, unless an earlier log has done so."""
    with contextlib.suppress(OSError):
        fd = os.open(directory / FIRST_LINE_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _MODE)
        with open(fd, "wb") as file:
            file.write(hash_line(line))


def _is_named(path: Path, info: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), info)
    except FileNotFoundError:
        return False


def _append_whole(fd: int, data: bytes, size: int) -> None:
    try:
        # A power cut or a kill may have left half a line.
        write_all(fd, data if not size or os.pread(fd, 1, size - 1) == b"\n" else b"\n" + data)
    except OSError:
        # Half a line would also spoil the next one.
        os.ftruncate(fd, size)
        raise


def _rotate(files: list[Path]) -> None:
    for older, newer in pairwise(reversed(files)):
        with contextlib.suppress(FileNotFoundError):
            newer.replace(older)

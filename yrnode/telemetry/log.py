"""The daemon's log: one line per record on stderr, which may be a terminal, a pipe, a file or systemd's journal."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import select
import socket
import stat
import traceback
from collections import deque
from collections.abc import Callable, Mapping
from datetime import datetime, timezone

from yrnode.model.limits import truncate_text
from yrnode.model.redaction import Redactor
from yrnode.telemetry.systemd_library import JOURNAL_SOCKET, LIBRARY
from yrnode.util.failure_counts import DROPS
from yrnode.util.threads import Lane, ThreadPool

JOURNAL_FIELDS = "journal_fields"
"""The attribute of a log record with its additional fields for the journal."""
MAX_LINE_BYTES = 4000
"""A pipe that is reported as writable accepts this many bytes (PIPE_BUF) without blocking."""
STDERR_FD = 2
WRITE_TIMEOUT_MS = 100
MAX_PENDING_LINES = 2000
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))


def configure_logging(journal_socket: str = JOURNAL_SOCKET, redact: Callable[[str], str] | None = None) -> None:
    """Send all log records to the journal if it reads stderr, otherwise to stderr with time and level."""
    journal = Journal(journal_socket) if is_journal(STDERR_FD) else None
    logging.basicConfig(level=logging.INFO, handlers=[_Handler(STDERR_FD, journal, redact or Redactor())], force=True)
    # An error of the log itself must not cause more log records.
    logging.raiseExceptions = False
    logging.captureWarnings(True)


def is_journal(fd: int) -> bool:
    """Whether systemd's journal reads `fd`: `$JOURNAL_STREAM` has its device and inode."""
    try:
        status = os.fstat(fd)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def escape_control_characters(text: str) -> str:
    """Escape line breaks and control characters, which could forge log lines or move the cursor of a terminal."""
    return _CONTROL_CHARACTERS.sub(lambda match: repr(match[0])[1:-1], text)


class Journal:
    """Sends records with fields to systemd's journal, through systemd-python or by the native protocol.

    Never blocks. Records are dropped while the journal is not available or does not read.
    """

    def __init__(self, path: str = JOURNAL_SOCKET) -> None:
        self._path = path
        self._socket: socket.socket | None = None

    def send(self, fields: Mapping[str, str]) -> bool:
        """Return whether the record was sent. Names consist of capital letters, digits and underscores."""
        if LIBRARY.send_record(self._path, fields):
            return True
        try:
            if self._socket is None:
                kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
                self._socket = socket.socket(socket.AF_UNIX, kind)
                self._socket.connect(self._path)
            self._socket.send(encode_journal_record(fields))
        except OSError:
            # The next record connects again, because the journal creates a new socket when it restarts.
            self.close()
            return False
        return True

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def encode_journal_record(fields: Mapping[str, str]) -> bytes:
    """Return one datagram of `NAME=value` lines.

    A value with a line break is written as the name, a line break, the length as 64 bits little-endian, and the
    value.
    """
    lines = []
    for name, text in fields.items():
        value = text.encode("utf-8", "backslashreplace")
        separator = b"\n" + len(value).to_bytes(8, "little") if b"\n" in value else b"="
        lines.append(name.encode() + separator + value + b"\n")
    return b"".join(lines)


class _FileOutput:
    """Writes in the background: a file is always reported as writable, even if its mount does not answer."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._pending = deque[bytes]()
        # A new thread inherits the rights of the one that logs (`use_rights_of`), so it must do nothing else.
        self.lane = Lane(ThreadPool())

    def append(self, line: bytes) -> bool:
        """Return False if the line is dropped."""
        has_room = len(self._pending) < MAX_PENDING_LINES
        if has_room:
            self._pending.append(line)
        self.lane.submit(self._write_pending)
        return has_room

    def _write_pending(self) -> None:
        while self._pending:
            # After an error the line remains, and is written with the next one.
            os.write(self._fd, self._pending[0])
            self._pending.popleft()


class _Handler(logging.Handler):
    """Writes log records to the journal or to `fd`.

    Never raises, and blocks for at most `WRITE_TIMEOUT_MS`: a reader that has stopped must not stop the daemon.

    With a journal, `fd` only gets the records that the journal does not accept, with their priority in front.
    """

    def __init__(self, fd: int, journal: Journal | None, redact: Callable[[str], str]) -> None:
        super().__init__()
        self._fd = fd
        self._journal = journal
        self._redact = redact
        self._dropped = 0
        self._file: _FileOutput | None = None
        with contextlib.suppress(OSError):
            self._file = _FileOutput(fd) if stat.S_ISREG(os.fstat(fd).st_mode) else None

    def flush(self) -> None:
        """Wait for the pending writes. `logging` calls this at the end of the process."""
        if self._file is not None:
            self._file.lane.flush()

    def format(self, record: logging.LogRecord) -> str:
        text = record.getMessage()
        if record.exc_info and (error := record.exc_info[1]):
            # Not extract_tb, which reads the source files.
            frames = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)][:-9:-1]
            calls = " < ".join(f"{os.path.basename(code.co_filename)}:{line} {code.co_name}" for code, line in frames)
            text = f"{text}: {type(error).__name__}: {truncate_text(self._redact(str(error)))} ({calls})"
        text = escape_control_characters(self._redact(text))
        if self._journal is not None:
            return text
        time = datetime.fromtimestamp(record.created, timezone.utc).isoformat(timespec="milliseconds")
        return f"{time} {record.levelname} {text}"

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception as e:
            line = f"cannot format a log record of {record.name}: {type(e).__name__}"
        if self._dropped:
            line += f" [{self._dropped} lines before this one were dropped]"
        if self._journal is None:
            written = self._write(line)
        else:
            priority = next((p for level, p in _PRIORITIES if record.levelno >= level), 7)
            fields = {"MESSAGE": line, "PRIORITY": str(priority), "SYSLOG_IDENTIFIER": "yrnode"}
            fields |= getattr(record, JOURNAL_FIELDS, {})
            written = self._journal.send(fields) or self._write(f"<{priority}>{line}")
        self._dropped = 0 if written else self._dropped + 1
        if not written:
            DROPS.add("lines of its log", "the journal, pipe or file does not accept them")

    def _write(self, line: str) -> bool:
        data = line.encode("utf-8", "backslashreplace")
        if len(data) > MAX_LINE_BYTES:
            # "ignore" drops the rest of a character that was cut.
            data = (data[: MAX_LINE_BYTES - 3].decode("utf-8", "ignore") + "…").encode()
        if self._file is not None:
            return self._file.append(data + b"\n")
        try:
            poll = select.poll()
            poll.register(self._fd, select.POLLOUT)
            if not poll.poll(0 if self._dropped else WRITE_TIMEOUT_MS):
                return False
            os.write(self._fd, data + b"\n")
        except OSError:
            return False
        return True

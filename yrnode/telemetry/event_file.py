"""The events file: one JSON object per line. It has a maximum size and one rotated predecessor.

Readers see an event before the disk has it, so its number is reserved on the disk first. After a crash, the next
daemon continues behind the reserved numbers, so that of a lost event is not used again. A daemon that ends in order
releases the unused ones.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import re
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path

from yrnode.model.event import Event
from yrnode.model.formats import FORMAT, FORMAT_KEY
from yrnode.model.json_text import format_json_line
from yrnode.model.limits import END
from yrnode.util.failure_counts import DROPS, FAILURES
from yrnode.util.synced_files import replace_file, sync_directory
from yrnode.util.threads import Lane
from yrnode.util.validity import encode_valid, parse_record

log = logging.getLogger("yrnode.events")

EVENTS_FILE = "events.jsonl"
"""The file's name in state_dir."""
_TARGET_AND_TYPE = re.compile(rb'"target": "([^"]*)", "type": "([^"]*)"')
RESERVATION_BLOCK = 5000
"""At least so many further numbers are reserved. They have to last while the disk does not answer."""
_RESERVATION_LENGTH = 16

EventFilter = Callable[[str, str], bool]
"""Selects events by their target and their type."""


def parse_event(line: bytes) -> Event:
    """Parse one line of the file. ValueError if it is not an event."""
    return parse_record(Event, line)


def format_event_line(event: Event) -> bytes:
    valid = json.loads(encode_valid(Event, {**event.to_dict(with_chinese=True), FORMAT_KEY: FORMAT}))
    # `read_selected_events` searches a line in this layout.
    return format_json_line(valid).encode() + b"\n"


def _find_event(line: bytes) -> Event | None:
    try:
        return parse_event(line)
    except ValueError:
        return None


def get_rotated_path(path: Path) -> Path:
    return path.with_name(path.name + ".1")


def read_events(path: Path, count: int) -> list[Event]:
    """Return the last events of the file and its predecessor, oldest first.

    Changes nothing, and skips damaged lines.
    """
    events: deque[Event] = deque(maxlen=count)
    for part in (get_rotated_path(path), path):
        try:
            lines = part.read_bytes().split(b"\n")
        except OSError:
            continue
        events.extend(filter(None, map(_find_event, lines[-count - 1 :])))
    return list(events)


def read_selected_events(path: Path, count: int, is_selected: EventFilter) -> list[Event]:
    """Return the latest selected events, however old they are.

    The other lines are not parsed, which would take seconds.
    """
    lines: deque[bytes] = deque(maxlen=count)
    for part in (get_rotated_path(path), path):
        with contextlib.suppress(OSError), part.open("rb") as file:
            found = filter(None, map(_TARGET_AND_TYPE.search, file))
            lines.extend(m.string for m in found if is_selected(*(g.decode("ascii", "replace") for g in m.groups())))
    return list(filter(None, map(_find_event, lines)))


def _compute_reservation(seq: int) -> int:
    """Return the highest number to reserve once `seq` is used. It changes once in each block."""
    return (seq // RESERVATION_BLOCK + 2) * RESERVATION_BLOCK


def _read_reservation(path: Path) -> int | None:
    """Return 0 if nothing is reserved, and None if the file is damaged."""
    try:
        number = int(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return 0
    except (OSError, ValueError):
        return None
    return number if 0 <= number < END // 2 else None


def _save_reservation(path: Path, number: int) -> None:
    """Overwrite the file in place, which also works on a full disk. Raises OSError."""
    if _read_reservation(path) == number:
        return
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o640), "wb", buffering=0) as file:
        file.write(f"{number}\n".zfill(_RESERVATION_LENGTH).encode())
        file.truncate()
        os.fsync(file.fileno())
    sync_directory(path.parent)


def _set_aside_unless_file(path: Path) -> None:
    """Rename a directory or a broken link."""
    if os.path.lexists(path) and not path.is_file():
        number = next(i for i in range(1, 1000) if not os.path.lexists(f"{path}.corrupt-{i}"))
        os.rename(path, f"{path}.corrupt-{number}")


class EventFile:
    """Appends and syncs events in the background. Never raises: at most `max_pending` events wait in memory."""

    def __init__(self, path: Path, max_bytes: int, max_pending: int) -> None:
        self.path = path
        self._reservation_path = path.with_suffix(".seq")
        self._reservation = 0
        self._max_bytes = max_bytes
        self._pending: deque[bytes] = deque(maxlen=max_pending)
        self._pending_lock = threading.Lock()
        self._lane = Lane()
        self._lost = 0
        self._failing = False

    def load(self, count: int) -> list[Event]:
        """Repair the file, and return its last events, oldest first."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            _set_aside_unless_file(self.path)
            _set_aside_unless_file(self._reservation_path)
            if self.path.exists():
                self._repair(count)
        except OSError as e:
            self._report_failure(e)
        return read_events(self.path, count)

    def reserve_numbers(self, last_saved: int) -> int:
        """Return the highest number that may have been used, and reserve the next ones. It blocks."""
        reserved = _read_reservation(self._reservation_path)
        last_used = _compute_reservation(last_saved) if reserved is None else max(reserved, last_saved)
        self._reservation = _compute_reservation(last_used)
        self._write_or_report()
        return last_used

    def release_numbers(self, last_used: int) -> None:
        self._reservation = last_used
        self._lane.submit(self._write_or_report)

    def _repair(self, count: int) -> None:
        """Complete or remove a last line that was cut by a crash. If other lines are damaged, set the file aside and
        continue with its valid events in a new one."""
        content = self.path.read_bytes()
        *lines, last = content.split(b"\n")
        if _find_event(last):
            lines.append(last)
            with self.path.open("ab") as f:
                f.write(b"\n")
        elif last:
            os.truncate(self.path, len(content) - len(last))
        if not all(map(_find_event, lines[-count:])):
            aside = self.path.with_name(self.path.name + ".corrupt")
            replace_file(aside, content, 0o640)
            replace_file(self.path, b"".join(line + b"\n" for line in lines if _find_event(line)), 0o640)
            log.warning("%s had damaged lines; it was moved to %s, and its valid events were kept", self.path, aside)

    def append(self, event: Event) -> None:
        line = format_event_line(event)
        with self._pending_lock:
            if len(self._pending) == self._pending.maxlen:
                self._lost += 1
                DROPS.add("events", f"{self.path} cannot be written")
            self._pending.append(line)
        self._reservation = _compute_reservation(event.seq)
        self._lane.submit(self._write_or_report)

    def flush(self) -> None:
        self._lane.flush()

    def _write_or_report(self) -> None:
        delayed = max(0, len(self._pending) - 1)
        try:
            with FAILURES.attempt("save its events", OSError):
                try:
                    _save_reservation(self._reservation_path, self._reservation)
                finally:
                    self._write_pending()
        except OSError as e:
            self._report_failure(e)
            return
        if self._failing or self._lost:
            log.warning("%s can be written again: %d delayed events written, %d lost", self.path, delayed, self._lost)
            self._failing = False
            self._lost = 0

    def _write_pending(self) -> None:
        """Write the events that wait now. Later ones have their own call, so a flood does not delay the sync."""
        with self._pending_lock:
            lines = deque(self._pending)
        while lines:
            self._fill_file(lines)
            if lines:
                os.replace(self.path, get_rotated_path(self.path))

    def _fill_file(self, lines: deque[bytes]) -> None:
        """Move lines to the file until it has its maximum size, and sync it."""
        # Opened each time, so that a file that was moved or removed is created again. Events are rare.
        fd = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, fd)
            # A full disk may have taken the first lines.
            stack.callback(os.fdatasync, fd)
            size = os.fstat(fd).st_size
            if not size:
                sync_directory(self.path.parent)
            while lines and (not size or size + len(lines[0]) <= self._max_bytes):
                line = lines.popleft()
                if os.write(fd, line) < len(line):
                    os.ftruncate(fd, size)
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                size += len(line)
                self._remove_pending(line)

    def _remove_pending(self, line: bytes) -> None:
        with self._pending_lock:
            if self._pending[0] is line:
                self._pending.popleft()
            else:
                # Newer events have displaced it while it was written.
                self._lost -= 1

    def _report_failure(self, error: OSError) -> None:
        if not self._failing:
            self._failing = True
            reason = error.strerror or error
            log.error("%s cannot be written (%s); events are kept in memory until it can", self.path, reason)

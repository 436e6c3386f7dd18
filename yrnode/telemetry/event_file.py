"""The events file: one JSON object per line. It has a maximum size and one rotated predecessor."""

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
from dataclasses import replace
from pathlib import Path

from pydantic import TypeAdapter

from yrnode.model.cause import Reason
from yrnode.model.event import Event
from yrnode.model.formats import FORMAT, FORMAT_KEY, restore_additions
from yrnode.model.substitutes import SUBSTITUTES
from yrnode.setbacks import DROPS, FAILURES
from yrnode.threads import Lane

log = logging.getLogger("yrnode.events")

EVENTS_FILE = "events.jsonl"
"""The file's name in state_dir."""
_EVENT = TypeAdapter(Event)
_TARGET_AND_TYPE = re.compile(rb'"target": "([^"]*)", "type": "([^"]*)"')

EventFilter = Callable[[str, str], bool]
"""Selects events by their target and their type."""


def parse_event(line: bytes | str) -> Event:
    """Parse one line of the file. ValueError if it is not an event."""
    event = _EVENT.validate_json(line, strict=True)
    restore_additions(event, {key: value for key, value in json.loads(line).items() if key != FORMAT_KEY})
    return event


def format_event_line(event: Event, *, for_first_version: bool) -> bytes:
    """`for_first_version`: yrnode 0.1.0 may have to read it."""
    reason = next((reason for reason in Reason if reason == event.reason), event.reason)
    data = replace(event, reason=reason).to_dict(SUBSTITUTES if for_first_version else None)
    return json.dumps({**data, FORMAT_KEY: FORMAT}).encode() + b"\n"


def _find_event(line: bytes) -> Event | None:
    try:
        return parse_event(line)
    except ValueError:
        return None


def get_rotated_path(path: Path) -> Path:
    return path.with_name(path.name + ".1")


def read_events(path: Path, count: int) -> list[Event]:
    """The last events of the file and its predecessor, oldest first. Changes nothing, and skips damaged lines."""
    events: deque[Event] = deque(maxlen=count)
    for part in (get_rotated_path(path), path):
        try:
            lines = part.read_bytes().split(b"\n")
        except OSError:
            continue
        events.extend(filter(None, map(_find_event, lines[-count - 1 :])))
    return list(events)


def read_selected_events(path: Path, count: int, is_selected: EventFilter) -> list[Event]:
    """As `read_events`, however old they are. The other lines are not parsed, which would take seconds."""
    lines: deque[bytes] = deque(maxlen=count)
    for part in (get_rotated_path(path), path):
        with contextlib.suppress(OSError), part.open("rb") as file:
            found = filter(None, map(_TARGET_AND_TYPE.search, file))
            lines.extend(m.string for m in found if is_selected(*(g.decode("ascii", "replace") for g in m.groups())))
    return list(filter(None, map(_find_event, lines)))


class EventFile:
    """Appends events in the background. Never raises: at most `max_pending` events wait in memory."""

    def __init__(self, path: Path, max_bytes: int, max_pending: int) -> None:
        self.path = path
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
            if os.path.lexists(self.path) and not self.path.is_file():
                # A directory or a broken link.
                number = next(i for i in range(1, 1000) if not os.path.lexists(f"{self.path}.corrupt-{i}"))
                os.rename(self.path, f"{self.path}.corrupt-{number}")
            if self.path.exists():
                self._repair(count)
        except OSError as e:
            self._report_failure(e)
        return read_events(self.path, count)

    def _repair(self, count: int) -> None:
        """Complete or remove a last line that was cut by a crash. If other lines are damaged, set the file aside and
        continue with its valid events in a new one."""
        complete, newline, last = self.path.read_bytes().rpartition(b"\n")
        lines = complete.split(b"\n")[-count:] if complete else []
        valid = [line for line in lines if _find_event(line)]
        if len(valid) < len(lines):
            aside = self.path.with_name(self.path.name + ".corrupt")
            os.replace(self.path, aside)
            self.path.touch(0o640)
            self.path.write_bytes(b"".join(line + b"\n" for line in valid))
            log.warning("%s had damaged lines; it was moved to %s, and its valid events were kept", self.path, aside)
        elif _find_event(last):
            with self.path.open("ab") as f:
                f.write(b"\n")
        elif last:
            os.truncate(self.path, len(complete) + len(newline))

    def append(self, event: Event, *, for_first_version: bool) -> None:
        line = format_event_line(event, for_first_version=for_first_version)
        with self._pending_lock:
            if len(self._pending) == self._pending.maxlen:
                self._lost += 1
                DROPS.add("events", f"{self.path} cannot be written")
            self._pending.append(line)
        self._lane.submit(self._write_or_report)

    def flush(self) -> None:
        self._lane.flush()

    def _write_or_report(self) -> None:
        delayed = len(self._pending) - 1
        try:
            with FAILURES.attempt("save its events", OSError):
                self._write_pending()
        except OSError as e:
            self._report_failure(e)
            return
        if self._failing or self._lost:
            log.warning("%s can be written again: %d delayed events written, %d lost", self.path, delayed, self._lost)
            self._failing = False
            self._lost = 0

    def _write_pending(self) -> None:
        # Opened each time, so that a file that was moved or removed is created again. Events are rare.
        fd = self._open()
        try:
            size = os.fstat(fd).st_size
            while self._pending:
                line = self._pending[0]
                if size and size + len(line) > self._max_bytes:
                    os.replace(self.path, get_rotated_path(self.path))
                    rotated = fd
                    fd = self._open()
                    os.close(rotated)
                    size = 0
                if os.write(fd, line) < len(line):
                    os.ftruncate(fd, size)
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                size += len(line)
                with self._pending_lock:
                    if self._pending[0] is line:
                        self._pending.popleft()
                    else:
                        # Newer events have displaced it while it was written.
                        self._lost -= 1
        finally:
            os.close(fd)

    def _open(self) -> int:
        return os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)

    def _report_failure(self, error: OSError) -> None:
        if not self._failing:
            self._failing = True
            reason = error.strerror or error
            log.error("%s cannot be written (%s); events are kept in memory until it can", self.path, reason)

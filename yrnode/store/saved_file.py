"""A typed value in a JSON file."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Generic, TypeVar

from yrnode.process import json_file
from yrnode.store import codec
from yrnode.util.failure_counts import FAILURES
from yrnode.util.threads import Lane

log = logging.getLogger("yrnode.node")

T = TypeVar("T")


class SavedFile(Generic[T]):
    """Loads and saves one value in a JSON file.

    `subject`: its content, for a warning when writes begin to fail. Without it, the caller reports that.
    """

    def __init__(self, path: Path, kind: type[T], subject: str = "") -> None:
        self._path = path
        self._kind = kind
        self._subject = subject
        self._lane = Lane()
        self._latest: tuple[object, Future[None]] | None = None
        self._write_failed = False

    def load(self, on_damage: Callable[[Exception], object] = lambda _: None) -> T | None:
        """Return None if there is no file, or a damaged one. It blocks."""
        try:
            data = json_file.read_json(self._path)
            return None if data is None else codec.load_record(self._kind, data)
        except (json_file.UnreadableFile, codec.InvalidValueError) as e:
            on_damage(e)
            return None

    def save(self, value: T) -> Future[None]:
        """Write in the background, unless the latest write is of the same value and has not failed."""
        data = codec.dump_record(value, self._kind)
        latest, write = self._latest or (None, None)
        if write is None or latest != data or (write.done() and write.exception()):
            write = self._lane.submit(self._write_data, data)
            self._latest = data, write
        return write

    def write(self, value: T) -> None:
        """Write the value at once, instead of `save`, for a caller in a thread. Raises OSError."""
        self._write_data(codec.dump_record(value, self._kind))

    def _write_data(self, data: object) -> None:
        try:
            with FAILURES.attempt(f"save {self._path}", OSError):
                json_file.write_json(self._path, data)
        except OSError as e:
            if self._subject and not self._write_failed:
                log.warning("cannot save %s to %s: %s", self._subject, self._path, e.strerror)
            self._write_failed = True
            raise
        self._write_failed = False

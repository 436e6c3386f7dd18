"""Write log lines in a thread, so that a slow, full or dead disk costs only lines."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Generic, TypeVar

MAX_WAITING_LINES = 4096
BATCH_LINES = 256
T = TypeVar("T")


class LineWriter(Generic[T]):
    """A bounded queue of log lines, and the thread that writes them. Create it after the processes fork.

    `write`: gets a batch. It may block, or raise OSError. `batch_s`: for how long lines are collected first.
    """

    def __init__(self, write: Callable[[list[T]], None], batch_s: float = 0.0) -> None:
        self.error = ""
        """Why lines were last dropped."""
        self._write = write
        self._batch_s = batch_s
        self._lines: SimpleQueue[T] = SimpleQueue()
        # Each thread has its own counter, so that no lock is needed.
        self._refused = 0
        self._failed = 0
        threading.Thread(target=self._write_batches, daemon=True).start()

    @property
    def dropped(self) -> int:
        return self._refused + self._failed

    def add(self, line: T) -> bool:
        """Queue a line, and return whether there was room for it."""
        if self._lines.qsize() < MAX_WAITING_LINES:
            self._lines.put(line)
            return True
        self._refused += 1
        self.error = "the disk is too slow, or does not respond"
        return False

    def _write_batches(self) -> None:
        while True:
            batch = [self._lines.get()]
            if self._batch_s and self._lines.qsize() < BATCH_LINES:
                time.sleep(self._batch_s)
            count = min(self._lines.qsize(), BATCH_LINES - 1)
            batch += (self._lines.get() for _ in range(count))
            try:
                self._write(batch)
            except OSError as e:
                self._failed += len(batch)
                self.error = str(e)


def open_output(fd: int) -> LineWriter[str]:
    """Return a writer for stdout or stderr, which are the component's log."""
    return LineWriter(lambda lines: write_all(fd, "".join(f"{line}\n" for line in lines).encode(errors="replace")))


def write_all(fd: int, data: bytes) -> None:
    unwritten = memoryview(data)
    while unwritten:
        unwritten = unwritten[os.write(fd, unwritten) :]

"""Write log lines in a thread, so that a slow, full or dead disk costs only lines."""

from __future__ import annotations

import contextlib
import os
import threading
from queue import SimpleQueue

MAX_WAITING_LINES = 4096


class LineWriter:
    """A bounded queue of lines for stdout or stderr, and the thread that writes them. Create it after the fork."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._lines: SimpleQueue[str] = SimpleQueue()
        threading.Thread(target=self._write_batches, daemon=True).start()

    def add(self, line: str) -> None:
        if self._lines.qsize() < MAX_WAITING_LINES:
            self._lines.put(line)

    def _write_batches(self) -> None:
        while True:
            batch = [self._lines.get()]
            batch += (self._lines.get() for _ in range(self._lines.qsize()))
            with contextlib.suppress(OSError):
                write_all(self._fd, "".join(f"{line}\n" for line in batch).encode(errors="replace"))


def write_all(fd: int, data: bytes) -> None:
    unwritten = memoryview(data)
    while unwritten:
        unwritten = unwritten[os.write(fd, unwritten) :]

"""Keep the last messages and the counters of a process in shared memory, so that its replacement needs no daemon."""

from __future__ import annotations

import mmap
from typing import ClassVar

from yrnode.relay.protocol.messages import MAX_MESSAGE_BYTES, MAX_REPORT_BYTES
from yrnode.relay.shared_loads import allocate_words, clear_words


class SavedMessage:
    """Room for one message. Only the pages that a message has used take memory."""

    def __init__(self, max_bytes: int) -> None:
        self._data = mmap.mmap(-1, max_bytes)
        self._length = allocate_words(1)

    def write(self, message: bytes) -> None:
        # A crash in between then leaves no message, instead of a mix of two.
        self._length[0] = 0
        if len(message) <= len(self._data):
            self._data[: len(message)] = message
            self._length[0] = len(message)

    def read(self) -> bytes:
        return self._data[: self._length[0]]


class SavedCounts:
    """The counters of `RelayCounts`. The last report would lack the requests that have ended after it."""

    _POSITIONS: ClassVar = {"answered": 0, "delayed": 1, "resumed": 2, "refused": 3, "lost": 4}

    def __init__(self) -> None:
        self._words = allocate_words(len(self._POSITIONS))

    def add(self, name: str, count: int = 1) -> None:
        self._words[self._POSITIONS[name]] += count

    def read(self) -> dict[str, int]:
        return dict(zip(self._POSITIONS, self._words.tolist(), strict=True))

    def clear(self) -> None:
        clear_words(self._words)


class SavedMessages:
    """The messages of one process and its replacements. Create it before the process forks."""

    def __init__(self) -> None:
        self.keys = SavedMessage(MAX_MESSAGE_BYTES)
        """The last update of the named keys."""
        self.state = SavedMessage(MAX_MESSAGE_BYTES)
        """The last state that had all else."""
        self.report = SavedMessage(MAX_REPORT_BYTES)
        self.counts = SavedCounts()

"""Report how far a stream has come in this rank, so that a relay can tell a lost connection from a long wait.

Each API server process knows only its own streams. The relay repeats its question on new connections.
"""

from __future__ import annotations

import contextlib
import json
from collections import OrderedDict
from collections.abc import Iterator
from typing import TypedDict

from yrnode.injected.middleware.exchange import Exchange
from yrnode.injected.middleware.stall_watch import read_limits

ID_HEADER = "x-yrnode-stream"
"""From the relay: a random ID of one attempt at a stream."""
PATH = "/yrnode/streams/"
CONTENT_TYPE = "application/x-yrnode-progress"
MAX_ID_LENGTH = 64
"""A relay of 0.5.0 passes on whatever a client sends in the header."""
KEPT_ENDS = 10_000


class StreamProgress(TypedDict, total=False):
    """The response of `PATH`, followed by an ID. It is empty if the process does not know the stream."""

    marks: int
    """How many step marks the rank has produced, including those that it has replayed."""
    has_ended: bool
    stall_limit_s: float | None
    """None while the daemon only observes the rank."""


class SentStreams:
    def __init__(self) -> None:
        self._running: dict[str, Exchange] = {}
        self._ended: OrderedDict[str, None] = OrderedDict()

    @contextlib.contextmanager
    def include(self, exchange: Exchange, stream_id: str) -> Iterator[None]:
        """`stream_id`: the value of `ID_HEADER`, or an empty string."""
        if not 0 < len(stream_id) <= MAX_ID_LENGTH:
            yield
            return
        self._running[stream_id] = exchange
        try:
            yield
        finally:
            self._running.pop(stream_id, None)
            self._ended[stream_id] = None
            if len(self._ended) > KEPT_ENDS:
                self._ended.popitem(last=False)

    def describe(self, stream_id: str) -> bytes:
        """Return the `StreamProgress` as JSON."""
        exchange = self._running.get(stream_id)
        if exchange is None and stream_id not in self._ended:
            return b"{}"
        journal = exchange.journal if exchange else None
        progress = StreamProgress(
            marks=journal.mark_count if journal else 0,
            has_ended=exchange is None or (journal is not None and journal.is_marked and journal.is_finished),
            stall_limit_s=min(read_limits().values(), default=None),
        )
        return json.dumps(progress).encode()

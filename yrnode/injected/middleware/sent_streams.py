"""Report the progress of a stream in this rank, so that a relay can distinguish a lost connection from a long wait.

Each API server process has only its own streams. The relay repeats its query on new connections.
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
"""The header in which the relay sends a random ID for one attempt at a stream."""
PATH = "/yrnode/streams/"
CONTENT_TYPE = "application/x-yrnode-progress"
MAX_ID_LENGTH = 64
"""The longest stream ID that is tracked. A direct client can send anything in the header."""
KEPT_ENDS = 10_000


class StreamProgress(TypedDict, total=False):
    """The response to a GET of `PATH` plus a stream ID. It is empty if this process does not have the stream."""

    marks: int
    """How many step marks the rank has produced, including those that it has replayed."""
    has_ended: bool
    stall_limit_s: float | None
    """The rank's shortest limit for a stalled request, or None while the daemon only observes the rank."""


class SentStreams:
    """The running and the recently ended streams of one API server process, by their IDs."""

    def __init__(self) -> None:
        self._running: dict[str, Exchange] = {}
        self._ended: OrderedDict[str, None] = OrderedDict()

    @contextlib.contextmanager
    def include(self, exchange: Exchange, stream_id: str) -> Iterator[None]:
        """Track a stream while it runs, and then remember its end.

        `stream_id` is the value of `ID_HEADER`, or empty.
        """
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

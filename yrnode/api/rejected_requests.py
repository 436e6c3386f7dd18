"""Reports rejected changes as events and invalid requests in the log, but never as often as clients send them."""

from __future__ import annotations

import asyncio
import logging
import time

from aiohttp import web

from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.redaction import shorten_text
from yrnode.telemetry.events import EventLog

MAX_SINGLE_EVENTS = 5
"""Rejections per window with an event of their own. The others are summarized in one event at its end."""
WINDOW_S = 60.0


class RejectionLog:
    """Emits events for rejected changes: at most MAX_SINGLE_EVENTS + 1 per window."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._count = 0
        self._last_request = ""
        self._window: asyncio.TimerHandle | None = None

    @property
    def has_capacity(self) -> bool:
        """Whether the next rejection gets an event of its own."""
        return self._count < MAX_SINGLE_EVENTS

    def record_rejection(self, request: web.Request, requester: str, reason: str) -> None:
        self._last_request = f"{request.method} {ascii(request.path)[1:-1][:80]} by {requester}"
        if self._window is None:
            self._window = asyncio.get_running_loop().call_later(WINDOW_S, self.close)
        if self.has_capacity:
            self._emit(self._last_request, reason)
        self._count += 1

    def close(self) -> None:
        """End the window, and summarize the rejections that had no event of their own."""
        if self._window is not None:
            self._window.cancel()
        if self._count > MAX_SINGLE_EVENTS:
            count = self._count - MAX_SINGLE_EVENTS
            self._emit(f"{count} more requests within {WINDOW_S:g} s; the last one: {self._last_request}", "")
        self._window = None
        self._count = 0

    def _emit(self, message: str, detail: str) -> None:
        self._events.emit("yrnode", EventType.REQUEST_REJECTED, Cause(Reason.OPERATOR, message, detail))


class RateLimitFilter(logging.Filter):
    """Logs invalid requests, which any client can send: one warning per window, without a traceback."""

    def __init__(self) -> None:
        super().__init__()
        self._next_at = float("-inf")
        self._skipped = 0

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        now = time.monotonic()
        if isinstance(error, ConnectionError):
            return False  # The client has disconnected.
        if now < self._next_at:
            self._skipped += 1
            return False
        reason = f"{type(error).__name__}: {shorten_text(ascii(str(error))[1:-1], 200)}" if error else "unknown error"
        skipped = f"; {self._skipped} more since the last message" if self._skipped else ""
        record.msg = f"a request could not be served: {reason}{skipped}"
        record.args = ()
        record.exc_info = None
        record.levelno = logging.WARNING
        record.levelname = "WARNING"
        self._next_at = now + WINDOW_S
        self._skipped = 0
        return True

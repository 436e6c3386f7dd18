"""Keep a preempted response from a proxy, which would continue it from its text, and thus with another prompt.

This reads only what the proxy would read. So it needs no hook in the engine, and also works while resumption is off.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Any

from yrnode.relay.rank import marks

STOP_REASON = "recomputed"
"""With this reason, the recompute scheduler of a full decode rank returns a request to the router."""
_PREEMPTED = re.compile(rb'"stop_reason": ?"%s"' % STOP_REASON.encode())
_Send = Callable[[dict[str, Any]], Awaitable[None]]


def withhold_preempted(send: _Send, request_body: bytes) -> _Send:
    """Wrap `send` if the request has come from a relay and through prefill."""
    if marks.TICKET.encode() in request_body and b'"do_remote_prefill"' in request_body:
        return _WatchedResponse(send).send
    return send


class _WatchedResponse:
    """After a preemption, a stream ends without its last events, and any other response gets status 503."""

    def __init__(self, send: _Send) -> None:
        self._send = send
        self._held_start: dict[str, Any] | None = None
        self._is_preempted = False

    async def send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start" and not _begins_stream(message):
            self._held_start = message
            return
        if _PREEMPTED.search(message.get("body", b"")):
            self._is_preempted = True
        if start := self._held_start:
            self._held_start = None
            await self._send({**start, "status": 503, "headers": []} if self._is_preempted else start)
        await self._send({**message, "body": b""} if self._is_preempted else message)


def _begins_stream(start: dict[str, Any]) -> bool:
    return any(value.startswith(b"text/event-stream") for _, value in start["headers"])

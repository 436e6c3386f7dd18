"""Keep a preempted response from a proxy, which would continue it from its text, and thus with another prompt.

The middleware withholds it, so that the relay resumes it. That reads only what the proxy would read, and so also
works while resumption is off. In a rank without the middleware, the engine fails the request.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from yrnode.injected.hooks import wrap_method
from yrnode.injected.middleware import marks, switch
from yrnode.injected.middleware.asgi import Message, Send, begins_event_stream

STOP_REASON = "recomputed"
"""The `stop_reason` with which the recompute scheduler of a full decode rank returns a request to the router."""
_PREEMPTED = re.compile(rb'"stop_reason": ?"%s"' % STOP_REASON.encode())


def fail_unwatched_preemptions(scheduler: Any) -> None:
    if not switch.has_middleware():
        wrap_method(scheduler, "update_from_output", _fail_preempted)


def _fail_preempted(update: Callable[..., Any], step: Any, *args: Any, **kwargs: Any) -> Any:
    by_client = update(step, *args, **kwargs)
    if getattr(step, "recomputed_reqs", None):
        for output in (output for each in by_client.values() for output in each.outputs):
            if output.stop_reason == STOP_REASON:
                output.finish_reason = type(output.finish_reason).ERROR
                output.stop_reason = None
    return by_client


def withhold_preempted(send: Send, request_body: bytes) -> Send:
    """Return a `send` that withholds a preempted response, if the request came from a relay through prefill."""
    if marks.TICKET.encode() in request_body and b'"do_remote_prefill"' in request_body:
        return _WatchedResponse(send).send
    return send


class _WatchedResponse:
    """Sends a response unless it is preempted. A stream then loses its last events, and others get status 503."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._held_start: Message | None = None
        self._is_preempted = False

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start" and not begins_event_stream(message):
            self._held_start = message
            return
        if _PREEMPTED.search(message.get("body", b"")):
            self._is_preempted = True
        if start := self._held_start:
            self._held_start = None
            await self._send({**start, "status": 503, "headers": []} if self._is_preempted else start)
        await self._send({**message, "body": b""} if self._is_preempted else message)

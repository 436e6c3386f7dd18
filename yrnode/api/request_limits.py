"""Limits that keep clients from blocking yrnode: on connections, waiting requests and responses that are not read.

aiohttp limits the size of a request, and closes a connection that sends none or only a part of one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TYPE_CHECKING, TypeVar

from aiohttp import web

if TYPE_CHECKING:
    from yrnode.interface.status import ErrorJson

MAX_CONNECTIONS = 128
"""Connections of one listener with a request in progress. Further requests get HTTP 503."""
SPARE_CONNECTIONS = 32
"""Further open connections. Beyond them, a new connection closes the one that has been idle the longest."""

MAX_WAITING_REQUESTS = 64
WAIT_S = 4.0
"""How many requests wait for their turn, and how long. Beyond that, they get HTTP 429."""

MAX_PENDING_RESPONSES = 16
SEND_S = 10.0
"""How many responses may wait until their clients read them, and how long. Further ones are replaced by HTTP 503."""
BUFFERED_BYTES = 4096
"""A response of this size fits into the socket's buffer, so it does not wait for its client."""

PAUSE_FACTOR = 2.0
MAX_PAUSE_S = 0.2
"""Between two turns, the event loop is free for this multiple of the time that the last one took."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
T = TypeVar("T")


def create_connection(server: web.Server, busy: Collection[object]) -> web.RequestHandler:
    """Accept a connection. `busy`: those with a request in progress, at most MAX_CONNECTIONS."""
    connections = [connection for connection in server.connections if connection.transport is not None]
    if len(connections) >= MAX_CONNECTIONS + SPARE_CONNECTIONS:
        next(connection for connection in connections if connection not in busy).force_close()
    return server()


class RequestLimits:
    """The requests in progress on one listener.

    `busy_connections`: those with a request. Responses are built one at a time, so that the reconcile loop and the
    checks never wait for more than one.
    """

    def __init__(self) -> None:
        self.busy_connections: set[object] = set()
        self._lock = asyncio.Lock()
        self._waiting = 0
        self._pending = 0

    async def run_in_turn(self, build: Callable[[], T]) -> T:
        """Return the result of `build`. HTTP 429 if too many requests wait, or this one for too long."""
        rejection = web.HTTPTooManyRequests(text="too many requests; retry in 1 s", headers={"Retry-After": "1"})
        if self._waiting >= MAX_WAITING_REQUESTS:
            raise rejection
        self._waiting += 1
        try:
            await asyncio.wait_for(self._lock.acquire(), WAIT_S)
        except asyncio.TimeoutError:
            raise rejection from None
        finally:
            self._waiting -= 1
        started_at = time.monotonic()
        try:
            return build()
        finally:
            pause_s = min(MAX_PAUSE_S, PAUSE_FACTOR * (time.monotonic() - started_at)) if self._waiting else 0.0
            asyncio.get_running_loop().call_later(pause_s, self._lock.release)

    async def send_response(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        """Send the response in at most SEND_S, and close the connection. HTTP 503 if too many clients do not read
        theirs."""
        body = response.body if isinstance(response, web.Response) else None
        if self._pending >= MAX_PENDING_RESPONSES and isinstance(body, bytes) and len(body) > BUFFERED_BYTES:
            response = create_overload_response(f"{self._pending} clients have not read their responses yet")
        response.force_close()
        if request.transport is None:
            return response
        timer = asyncio.get_running_loop().call_later(SEND_S, request.transport.abort)
        self._pending += 1
        try:
            await response.prepare(request)
            await response.write_eof()
        finally:
            self._pending -= 1
            timer.cancel()
        return response


def create_overload_response(error: str) -> web.Response:
    return create_error_response(f"{error}; retry in 1 s", 503, {"Retry-After": "1"})


def create_error_response(error: str, status: int, headers: Mapping[str, str] | None = None) -> web.Response:
    answer: ErrorJson = {"error": error}
    return web.json_response(answer, status=status, headers=headers)

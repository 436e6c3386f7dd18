"""Limit the client connections of one process, and the size and the time of their headers.

A connection is *anonymous* until the guard admits a request that needs an API key, if the endpoint has one. Anonymous
connections have limits of their own, at which the oldest one is closed. So they can take no room from clients with a
key, and a new connection, such as that of a health check, is always accepted.
"""

from __future__ import annotations

import asyncio
import re
import resource
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain

from aiohttp import StreamReader, web
from aiohttp.http import HttpProcessingError
from aiohttp.http_exceptions import LineTooLong
from aiohttp.streams import EMPTY_PAYLOAD

from yrnode.relay.errors import RelayError
from yrnode.relay.headers import MAX_HEADER_BYTES

MAX_HEAD_BYTES = 1 << 17
"""The size limit for the head of a request, which is its first line and all its headers."""
MAX_HEADERS = 128
MAX_URL_BYTES = 8190
HEAD_TIMEOUT_S = 60.0
"""The time for a head, from the start of the connection. For a later request, it counts from the first byte."""
DISCARD_S = 5.0
"""How long the rest of a refused head is discarded. A client that is still sending would otherwise get a reset."""
MAX_USUAL_BYTES = 3 * MAX_HEAD_BYTES
"""The most that a connection holds without pipelining or trailers: an unfinished head, and one read of 256 kB."""
MAX_HELD_BYTES = 1 << 20
"""A connection that holds this much is closed after its running request."""
_URL_PATH = re.compile(rb"[A-Z]+ ([^ ?]*)")
_INVALID_LINE = b"\0\r\n\r\n"


@dataclass(frozen=True)
class ConnectionLimits:
    admitted: int = 10_000
    anonymous: int = 4096
    anonymous_bytes: int = 64 << 20
    handshakes: int = 1024
    """The room for unfinished TLS handshakes that remains when the anonymous connections are at their limit."""

    @classmethod
    def fit_open_files(cls) -> ConnectionLimits:
        """Return the limits for this process. An admitted connection needs up to two more, to prefill and decode."""
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return cls(
            admitted=min(cls.admitted, files // 4),
            anonymous=min(cls.anonymous, files // 5),
            handshakes=min(cls.handshakes, files // 25),
        )


class ConnectionTable:
    """Keeps the connections of one process within their limits."""

    def __init__(self, limits: ConnectionLimits) -> None:
        self._limits = limits
        self._anonymous: OrderedDict[ClientConnection, int] = OrderedDict()
        """The bytes that each anonymous connection holds. The one that has been silent for longest is first."""
        self._anonymous_bytes = 0
        self._large: OrderedDict[ClientConnection, None] = OrderedDict()
        """Those of them that hold more than an equal share of the bytes, in the same order."""
        self._idle: OrderedDict[ClientConnection, None] = OrderedDict()
        """The admitted connections between two requests, in the same order."""
        self._busy: set[ClientConnection] = set()

    @property
    def max_handshakes(self) -> int:
        """How many TLS handshakes may be unfinished. In a burst, they use the free room of anonymous connections."""
        return self._limits.handshakes + self._limits.anonymous - len(self._anonymous)

    def record_activity(self, connection: ClientConnection) -> None:
        """Record that a connection is new, or has received data. This may close anonymous connections."""
        if connection in self._idle:
            self._idle.move_to_end(connection)
        elif connection not in self._busy and connection.connected:
            self.remove(connection)
            self._anonymous_bytes += connection.held_bytes
            self._anonymous[connection] = connection.held_bytes
            if connection.held_bytes * self._limits.anonymous > self._limits.anonymous_bytes:
                self._large[connection] = None
            self._limit_anonymous()

    def _limit_anonymous(self) -> None:
        while len(self._anonymous) > self._limits.anonymous or self._anonymous_bytes > self._limits.anonymous_bytes:
            # A new connection holds nothing, so closing it for the bytes of others would only lock its client out.
            is_crowded = len(self._anonymous) > self._limits.anonymous
            oldest = next(iter(self._anonymous if is_crowded else self._large))
            self.remove(oldest)
            # An orderly close would wait for the client.
            if oldest.transport is not None:
                oldest.transport.abort()

    @contextmanager
    def admit(self, connection: ClientConnection, *, is_exempt: bool) -> Iterator[None]:
        """Keep the connection open during the block, if necessary in place of an idle one. Raises RelayError."""
        if len(self._busy) >= self._limits.admitted and not is_exempt:
            raise RelayError(503, "relay_saturated", "the relay has too many open requests")
        self.remove(connection)
        self._busy.add(connection)
        if self._idle and len(self._busy) + len(self._idle) > self._limits.admitted:
            oldest, _ = self._idle.popitem(last=False)
            oldest.force_close()
        try:
            yield
        finally:
            self._busy.discard(connection)
            if connection.connected:
                self._idle[connection] = None

    def remove(self, connection: ClientConnection) -> None:
        self._anonymous_bytes -= self._anonymous.pop(connection, 0)
        self._large.pop(connection, None)
        self._idle.pop(connection, None)


class ClientConnection(web.RequestHandler):
    """aiohttp's protocol for one connection, with limits for the heads of its requests."""

    def __init__(self, server: web.Server, table: ConnectionTable) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]
            auto_decompress=False,
            max_line_size=MAX_URL_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            max_headers=MAX_HEADERS,
        )
        self.held_bytes = 0
        """An upper bound for the received bytes that are still in memory, without the running request's body."""
        self._table = table
        self._last_body: StreamReader = EMPTY_PAYLOAD
        self._head_bytes = 0
        self._request_line = b""
        self._head_timer: asyncio.TimerHandle | None = None
        self._refusal: RelayError | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._start_head_timer()
        self._table.record_activity(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._stop_head_timer()
        self._table.remove(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self._refusal:
            return
        # Some clients send an empty line after a body.
        is_head = self._last_body.is_eof() and data not in (b"", b"\r\n")
        if is_head and not self._head_bytes:
            self._request_line = data[:MAX_URL_BYTES].partition(b"\r\n")[0]
        queued = len(self._messages)
        earlier_body_bytes = self._last_body.total_bytes
        super().data_received(data)
        if len(self._messages) > queued:
            self._end_head()
            earlier_body_bytes = 0
        elif is_head:
            self._extend_head(len(data))
        elif not data:
            # aiohttp resumes its parser in this way, after each chunk of a body.
            return
        body_bytes = self._last_body.total_bytes - earlier_body_bytes
        if queued or not (is_head or body_bytes):
            self._hold_surplus(len(data))
        else:
            self.held_bytes = min(self.held_bytes + max(0, len(data) - body_bytes), MAX_USUAL_BYTES)
        self._table.record_activity(self)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a head beyond a limit in the API's format, and leave all other errors to aiohttp."""
        if not (self._refusal and isinstance(exc, HttpProcessingError)):
            return super().handle_error(request, status, exc, message)
        found = _URL_PATH.match(self._request_line)
        response = self._refusal.create_response(found[1].decode(errors="replace") if found else "")
        response.force_close()
        return response

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        result = await super().finish_response(request, resp, start_time)
        if self._refusal and not resp.keep_alive and self.transport is not None:
            # TLS has no half-closed connections.
            with suppress(NotImplementedError, OSError):
                self.transport.write_eof()
            await asyncio.sleep(DISCARD_S)
        return result

    def _extend_head(self, size: int) -> None:
        self._head_bytes += size
        if self._head_bytes > MAX_HEAD_BYTES:
            self._refuse(_create_size_error())
        elif self._head_timer is None:
            self._start_head_timer()

    def _end_head(self) -> None:
        """Continue with the body of the last queued message, which may also be an error of the parser."""
        self._stop_head_timer()
        self._head_bytes = 0
        message, self._last_body = self._messages[-1]
        error = getattr(message, "exc", None)
        if isinstance(error, LineTooLong) or "Too many headers" in getattr(error, "message", ""):
            self._refusal = _create_size_error()

    def _hold_surplus(self, size: int) -> None:
        """Count bytes of pipelined requests or of trailers, of which aiohttp would keep many megabytes."""
        self.held_bytes = min(self.held_bytes + size, MAX_HELD_BYTES)
        if self.held_bytes == MAX_HELD_BYTES:
            self.close()

    def _start_head_timer(self) -> None:
        self._head_timer = self._loop.call_later(HEAD_TIMEOUT_S, self._end_slow_head)

    def _stop_head_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _end_slow_head(self) -> None:
        if self._head_bytes:
            self._refuse(RelayError(408, "headers_timeout", "the request's headers did not arrive"))
        else:
            # A client's pool would take an error for the response to its next request.
            self.force_close()

    def _refuse(self, error: RelayError) -> None:
        """Make the parser fail, so that `handle_error` responds after any earlier request."""
        self._stop_head_timer()
        self._refusal = error
        super().data_received(_INVALID_LINE)


class LimitedServer(web.Server):
    """Creates a `ClientConnection` for each client of an application."""

    def __init__(self, application: web.Server, table: ConnectionTable) -> None:
        super().__init__(
            application.request_handler, request_factory=application.request_factory, handler_cancellation=True
        )
        self._table = table

    def __call__(self) -> ClientConnection:
        return ClientConnection(self, self._table)


def require_small_head(request: web.BaseRequest) -> None:
    """Raise RelayError if the head is too large. Its connection refuses only one that is still unfinished."""
    size = len(request.raw_path) + sum(map(len, chain.from_iterable(request.raw_headers)))
    if size > MAX_HEAD_BYTES:
        raise _create_size_error()


def _create_size_error() -> RelayError:
    limits = f"{MAX_HEADERS} headers of {MAX_HEADER_BYTES} bytes each and {MAX_HEAD_BYTES} in total"
    return RelayError(431, "headers_too_large", f"a request may have {limits}, and a URL of {MAX_URL_BYTES} bytes")

"""Receive the requests of one process: admit each, read its body, and pass it on to its delivery."""

from __future__ import annotations

import asyncio
import io
import math
import sys
import time
from contextlib import AbstractContextManager, ExitStack, nullcontext
from http import HTTPStatus
from typing import cast

import aiohttp
from aiohttp import web

from yrnode.relay.access import Access
from yrnode.relay.body_analysis import BodyAnalyzer
from yrnode.relay.client import RelayClient
from yrnode.relay.connections import (
    ClientConnection,
    ConnectionLimits,
    ConnectionTable,
    LimitedServer,
    require_small_head,
)
from yrnode.relay.content_encoding import BodyDecoder, read_encoding
from yrnode.relay.context import RelayContext
from yrnode.relay.cors import add_cors_headers, expose_header
from yrnode.relay.delivery import RelayDelivery
from yrnode.relay.errors import RelayError
from yrnode.relay.guard import EntryGuard
from yrnode.relay.own_answers import answer_itself
from yrnode.relay.pass_through import pass_through
from yrnode.relay.protocol.paths import INFERENCE_PATHS
from yrnode.relay.protocol.request_id import ID_HEADER
from yrnode.relay.protocol.request_record import CANCELLED, LOST
from yrnode.relay.request_trace import get_trace, is_test_request
from yrnode.util.loop_monitor import get_running_time

if sys.version_info >= (3, 11):
    from asyncio import timeout
else:
    from async_timeout import timeout

CLIENT_TIMEOUT_S = 60
"""How long the relay waits for a client that stops sending its body or reading its response."""
MAX_TEST_BYTES = 4096
SHUTDOWN_TIMEOUT_S = 1.0
"""How long a process waits at its end for the requests that have exceeded its drain timeout."""


class RelayEntry:
    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._decoder = BodyDecoder(context.settings.max_body)
        self._analyzer = BodyAnalyzer(context.settings)
        self.connections = ConnectionTable(ConnectionLimits.fit_open_files())
        self.guard = EntryGuard(awaits_rules=context.settings.awaits_rules)
        self.active = 0
        """The number of requests that have not ended."""
        self.answered_at = -math.inf
        self.is_leaving = False
        """Whether each response closes its connection, so that the client's next request reaches another process."""
        self.last_error: RelayError | None = None
        """Why the process cuts the requests that are left at its end."""

    async def create_runner(self) -> web.BaseRunner:
        """Create the HTTP server, which does not listen by itself."""
        app = web.Application()
        # aiohttp finds a plain path several times as fast as a pattern.
        for path in (*INFERENCE_PATHS, "/{path:(?s:.*)}"):
            app.router.add_route("*", path, self._record_request, expect_handler=_postpone_continue)
        app.on_response_prepare.append(self._add_cors_to_error)
        app.on_response_prepare.append(self._add_request_id)
        app.on_response_prepare.append(self._close_if_leaving)
        # An application's own runner cannot create another protocol.
        application = web.AppRunner(app)
        await application.setup()
        server = LimitedServer(cast("web.Server", application.server), self.connections)
        runner = web.ServerRunner(server, shutdown_timeout=SHUTDOWN_TIMEOUT_S)
        await runner.setup()
        return runner

    async def _record_request(self, request: web.Request) -> web.StreamResponse:
        """Handle the request, and finish its record exactly once, however it ends."""
        trace = get_trace(request)
        try:
            response = await self._handle_request(request)
        except asyncio.CancelledError:
            if self.last_error and trace.record.outcome == CANCELLED and not trace.record.code:
                trace.record_end(LOST, self.last_error.status, self.last_error.code)
            raise
        except Exception:
            trace.record_end(LOST, HTTPStatus.INTERNAL_SERVER_ERROR.value, "internal_error")
            raise
        else:
            if isinstance(response, web.Response):
                trace.record_whole_response(response)
            return response
        finally:
            self._context.finish_record(request)

    async def _handle_request(self, request: web.Request) -> web.StreamResponse:
        context = self._context
        self.active += 1
        sizes: list[int] = []
        with ExitStack() as admission:
            try:
                require_small_head(request)
                access = await self.guard.admit(request)
                admission.enter_context(self._reserve_capacity(request))
                if (answer := await answer_itself(context, request, access)) is not None:
                    add_cors_headers(request, answer, context.balancer.table.cors_rules)
                    return answer
                if not request.content.is_eof():
                    context.record_acceptance(get_trace(request))
                client = await self._receive_request(request, access, sizes)
                context.record_acceptance(client.trace)
            except RelayError as e:
                context.record_refusal(request, e)
                return e.create_response(request.path)
            else:
                return await (
                    RelayDelivery(context, client).run() if client.may_repeat else pass_through(context, client)
                )
            finally:
                self.active -= 1
                context.bodies.used_bytes -= sum(sizes)
                self.answered_at = get_running_time()

    def _reserve_capacity(self, request: web.Request) -> AbstractContextManager[None]:
        """Return a context that counts the request's connection as busy. Raises RelayError at a saturation."""
        if self.guard.is_anonymous(request):
            return nullcontext()
        # A refusal of the daemon's own request would restart the relay.
        is_exempt = get_trace(request).is_routine
        if not is_exempt and self._context.saturation.is_saturated(time.monotonic()):
            raise RelayError(503, "relay_saturated", "the relay lacks the CPU time for another request")
        return self.connections.admit(cast("ClientConnection", request.protocol), is_exempt=is_exempt)

    async def _receive_request(self, request: web.Request, access: Access, sizes: list[int]) -> RelayClient:
        """Read, decode and analyze the body, of which only the returned client keeps a copy. Raises RelayError."""
        body = await self._read_body(request, sizes)
        if body and (encoding := read_encoding(request)):
            body = await self._decode_body(body, encoding, sizes)
        return RelayClient(request, body, access, await self._analyzer.analyze(request, body, access))

    async def _read_body(self, request: web.Request, sizes: list[int]) -> bytes:
        """Read the request body, or raise RelayError if it is too large or too slow.

        The size of each part is charged to the body budget and appended to `sizes`, so that the caller can refund it.
        """
        settings = self._context.settings
        _send_continue(request)
        body = io.BytesIO()
        while max(body.tell(), request.content_length or 0) <= settings.max_body:
            if request.content.at_eof():
                return body.getvalue()
            data = request.content.read_nowait() or await _await_data(request)
            # A full relay that refused the daemon's test would be restarted.
            is_exempt = is_test_request(request) and body.tell() + len(data) <= MAX_TEST_BYTES
            if not is_exempt:
                self._context.bodies.require_room(len(data))
            self._context.bodies.used_bytes += len(data)
            sizes.append(len(data))
            if not body.tell() and request.content.at_eof() and len(data) <= settings.max_body:
                # A body that has arrived at once needs no copy.
                return data
            body.write(data)
            if request.content_length is None:
                # One read may have brought thousands of tiny chunks, of which aiohttp has now parsed the next part.
                await asyncio.sleep(0)
        raise RelayError(413, "body_too_large", f"the request has more than {settings.max_body} bytes")

    async def _decode_body(self, body: bytes, encoding: str, sizes: list[int]) -> bytes:
        """Return the decoded body, which takes the place of the compressed one in the budget. Raises RelayError."""
        growth = await self._decoder.measure(body, encoding) - len(body)
        self._context.bodies.require_room(growth)
        self._context.bodies.used_bytes += growth
        sizes.append(growth)
        return await self._decoder.decode(body, encoding)

    async def _add_cors_to_error(self, request: web.Request, response: web.StreamResponse) -> None:
        """Let a browser read the errors of the relay, and those of its middleware in the ranks."""
        if response.status >= HTTPStatus.BAD_REQUEST:
            add_cors_headers(request, response, self._context.balancer.table.cors_rules)

    async def _add_request_id(self, request: web.Request, response: web.StreamResponse) -> None:
        trace = get_trace(request)
        earlier_id = trace.record.id
        trace.record_headers(response.status, response.headers)
        if trace.record.id != earlier_id and trace.is_accepted:
            self._context.record_acceptance(trace)
        # The package `anthropic` reads only the second header.
        response.headers[ID_HEADER] = response.headers["Request-Id"] = trace.record.id
        expose_header(response, ID_HEADER)

    async def _close_if_leaving(self, _: web.Request, response: web.StreamResponse) -> None:
        if self.is_leaving:
            response.force_close()
            response.headers["Connection"] = "close"


async def _await_data(request: web.Request) -> bytes:
    """Wait for the next part of the request body, or raise RelayError after the timeout.

    This avoids `wait_for`, which would create a task for each read before Python 3.12.
    """
    try:
        async with timeout(CLIENT_TIMEOUT_S):
            return await request.content.readany()
    except asyncio.TimeoutError:
        raise RelayError(408, "body_timeout", "the request body did not arrive") from None


async def _postpone_continue(_: web.Request) -> None:
    """Do nothing, in place of aiohttp's handler that sends 100 Continue before the guard admits the request."""


def _send_continue(request: web.Request) -> None:
    is_expected = request.headers.get("Expect", "").lower() == "100-continue"
    if is_expected and request.version == aiohttp.HttpVersion11 and request.transport is not None:
        request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

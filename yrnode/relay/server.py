"""One process of the relay: the HTTP server for clients, and the control socket for the daemon and commands."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import select
import signal
import socket
import sys
import time
from http import HTTPStatus

import aiohttp
from aiohttp import web

from yrnode.relay.balancer import Balancer
from yrnode.relay.client import RelayClient
from yrnode.relay.connector import LagTolerantConnector
from yrnode.relay.content_encoding import BodyDecoder, read_encoding
from yrnode.relay.context import RelayContext
from yrnode.relay.cors import add_cors_headers, expose_header
from yrnode.relay.delivery import RelayDelivery
from yrnode.relay.errors import RelayError
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.guard import EntryGuard
from yrnode.relay.headers import MAX_HEADER_BYTES
from yrnode.relay.heap import trim_heap
from yrnode.relay.own_answers import answer_itself
from yrnode.relay.pass_through import pass_through
from yrnode.relay.progress import ProgressCounters
from yrnode.relay.protocol.messages import (
    MAX_MESSAGE_BYTES,
    OPEN_REQUESTS_PREFIX,
    RelayClusterState,
    RelayReport,
    RelaySettings,
)
from yrnode.relay.protocol.request_id import ID_HEADER
from yrnode.relay.protocol.request_record import LOST
from yrnode.relay.quarantine import Quarantine
from yrnode.relay.request_trace import get_trace, is_test_request
from yrnode.relay.running_requests import answer_operator

if sys.version_info >= (3, 11):
    from asyncio import timeout
else:
    from async_timeout import timeout

CLIENT_TIMEOUT_S = 60
"""How long the relay waits for a client that stops sending its body or reading its response."""
LINGER_S = 2.0
"""How long a stopping process must be idle before it exits, as a connection's next request may be on the way."""
ROUTER_IDLE_S = 2.0
"""How long an idle connection to a rank or the router is kept. uvicorn closes one after 5 s."""
PERIOD_S = 0.25
MIN_PEAK = 50
BACKLOG = 4096
"""How many connections of a burst wait in the kernel for each process, unless `net.core.somaxconn` is lower."""
ACCEPTS_PER_ITERATION = 16
"""The most connections that one iteration of the event loop accepts.

The rest of a burst waits in the kernel's backlog, so that open streams keep flowing.
"""
MAX_TEST_BYTES = 4096
READ_BUFFER_BYTES = 1 << 16


class RelayServer:
    def __init__(self, context: RelayContext, progress: ProgressCounters, number: int) -> None:
        self._context = context
        self._progress = progress
        self._number = number
        self._guard = EntryGuard(awaits_rules=context.settings.awaits_rules)
        self._decoder = BodyDecoder(context.settings.max_body)
        self._active = 0
        self._peak = 0
        self._answered_at = 0.0
        self._is_stopping = False

    async def run(self) -> None:
        """Serve until SIGTERM, then stop listening and wait until the last request has ended."""
        app = web.Application()
        app.router.add_route("*", "/{path:(?s:.*)}", self._record_request, expect_handler=_postpone_continue)
        app.on_response_prepare.append(self._add_cors_to_error)
        app.on_response_prepare.append(_add_request_id)
        app.on_response_prepare.append(self._close_if_leaving)
        runner = web.AppRunner(
            app, access_log=None, handler_cancellation=True, auto_decompress=False, max_field_size=MAX_HEADER_BYTES
        )
        await runner.setup()
        tls = self._context.tls if self._context.settings.has_tls else None
        listener = self._progress.create_socket_class(self._number)(fileno=_listen(self._context.settings).detach())
        site = web.SockSite(runner, listener, backlog=ACCEPTS_PER_ITERATION, ssl_context=tls)
        self._context.queue.start(self._number)
        control_socket = self._context.settings.list_sockets()[self._number]
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, setattr, self, "_is_stopping", True)
        async with await asyncio.start_unix_server(self._answer_control, control_socket, limit=MAX_MESSAGE_BYTES):
            # Meanwhile, new connections wait in the kernel's backlog.
            while tls and not tls.has_certificate:
                if self._is_stopping:
                    return
                await asyncio.sleep(PERIOD_S)
            await site.start()
            # asyncio has one parameter for the accepts of an iteration and for the kernel's backlog.
            listener.listen(BACKLOG)
            while not self._is_stopping:
                await self._sample_load(listener)
                self._return_memory()
            self._context.queue.stop()
            await site.stop()
            while self._active or time.monotonic() - self._answered_at < LINGER_S:  # noqa: ASYNC110
                await asyncio.sleep(PERIOD_S)
        await runner.cleanup()

    async def _sample_load(self, listener: socket.socket) -> None:
        """Sleep for one period, and record whether this process keeps up with its clients."""
        due_at = time.monotonic() + PERIOD_S
        await asyncio.sleep(PERIOD_S)
        now = time.monotonic()
        pending, _, _ = select.select([listener], [], [], 0)
        progress = self._progress.get_count(self._number)
        self._context.saturation.record_sample(now, now - due_at, progress, has_backlog=bool(pending))

    async def _record_request(self, request: web.Request) -> web.StreamResponse:
        """Handle the request, and finish its record exactly once, however it ends."""
        trace = get_trace(request)
        try:
            response = await self._handle_request(request)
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
        self._active += 1
        sizes: list[int] = []
        try:
            access = await self._guard.admit(request)
            if (answer := await answer_itself(context, request, access)) is not None:
                add_cors_headers(request, answer, context.balancer.table.cors_rules)
                return answer
            body = await self._read_body(request, sizes)
            if body and (encoding := read_encoding(request)):
                body = await self._decode_body(body, encoding, sizes)
            settings = context.settings
            client = RelayClient(
                request, body, access, sends_tickets=settings.sends_tickets, has_router=bool(settings.router_url)
            )
            # The client keeps its own copy, with the ticket.
            del body
        except RelayError as e:
            context.record_refusal(request, e)
            return e.create_response(request.path)
        else:
            return await (
                RelayDelivery(context, client).run() if client.may_repeat else pass_through(context, client)
            )
        finally:
            self._active -= 1
            context.bodies.used_bytes -= sum(sizes)
            self._answered_at = time.monotonic()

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

    async def _close_if_leaving(self, _: web.Request, response: web.StreamResponse) -> None:
        if self._is_stopping:
            response.force_close()
            response.headers["Connection"] = "close"

    async def _answer_control(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ValueError, ConnectionError):
            line = await reader.readline()
            answer: object
            if line.startswith(OPEN_REQUESTS_PREFIX):
                handles = set(json.loads(line.removeprefix(OPEN_REQUESTS_PREFIX)))
                answer = answer_operator(self._context.running, handles)
            else:
                answer = await self._apply_state(json.loads(line))
            writer.write(json.dumps(answer).encode() + b"\n")

    async def _apply_state(self, state: RelayClusterState) -> RelayReport:
        await self._context.queue.prepare_drain(state)
        self._guard.named_keys.update(state.pop("named_keys", None))
        self._guard.update(state["access"], state.get("models"))
        self._context.log.update(state["access_log"])
        self._context.balancer.update(state)
        self._context.updates.update(state)
        self._context.tls.renew(state["certificate"])
        report = self._context.build_report()
        report["keys_digest"] = self._guard.named_keys.digest
        return report

    def _return_memory(self) -> None:
        """Schedule a trim of the heap after a peak of requests, because glibc would keep the freed memory."""
        self._peak = max(self._peak, self._active)
        if self._peak >= max(MIN_PEAK, 10 * self._active):
            self._peak = 0
            asyncio.get_running_loop().call_later(2 * ROUTER_IDLE_S + 1, trim_heap)


async def _add_request_id(request: web.Request, response: web.StreamResponse) -> None:
    trace = get_trace(request)
    trace.record_headers(response.status, response.headers)
    # The package `anthropic` reads only the second header.
    response.headers[ID_HEADER] = response.headers["Request-Id"] = trace.record.id
    expose_header(response, ID_HEADER)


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


def _listen(settings: RelaySettings) -> socket.socket:
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    listener = socket.create_server(
        (settings.host, settings.port), family=family, backlog=BACKLOG, reuse_port=settings.processes > 1
    )
    # The kernel then closes a connection whose client does not read.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, CLIENT_TIMEOUT_S * 1000)
    return listener


async def serve(
    settings: RelaySettings,
    quarantine: Quarantine,
    balancer: Balancer,
    queue: FairQueue,
    progress: ProgressCounters,
    number: int,
) -> None:
    socket_class = progress.create_socket_class(number)

    def create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, _ = address
        return socket_class(family, kind, protocol)

    connector = LagTolerantConnector(
        limit=0, keepalive_timeout=ROUTER_IDLE_S, ssl=False, socket_factory=create_socket
    )
    connector.watch_acknowledgements()
    async with aiohttp.ClientSession(
        connector=connector,
        timeout=aiohttp.ClientTimeout(total=None),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        max_field_size=MAX_HEADER_BYTES,
        read_bufsize=READ_BUFFER_BYTES,
    ) as http:
        await RelayServer(RelayContext(settings, quarantine, balancer, queue, http), progress, number).run()

"""One process of the relay: the HTTP server for clients, and the control socket for the daemon and commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
import select
import signal
import socket
import time

import aiohttp
from aiohttp import web

from yrnode.relay.balancer import Balancer
from yrnode.relay.connector import LagTolerantConnector
from yrnode.relay.context import RelayContext
from yrnode.relay.entry import CLIENT_TIMEOUT_S, RelayEntry
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.headers import MAX_HEADER_BYTES
from yrnode.relay.heap import trim_heap
from yrnode.relay.progress import ProgressCounters
from yrnode.relay.protocol.messages import (
    MAX_MESSAGE_BYTES,
    OPEN_REQUESTS_PREFIX,
    RelayClusterState,
    RelayReport,
    RelaySettings,
)
from yrnode.relay.quarantine import Quarantine
from yrnode.relay.running_requests import answer_operator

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
READ_BUFFER_BYTES = 1 << 16


class RelayServer:
    def __init__(self, context: RelayContext, progress: ProgressCounters, number: int) -> None:
        self._context = context
        self._progress = progress
        self._number = number
        self._entry = RelayEntry(context)
        self._peak = 0

    async def run(self) -> None:
        """Serve until SIGTERM, then stop listening and wait until the last request has ended."""
        runner = await self._entry.create_runner()
        tls = self._context.tls if self._context.settings.has_tls else None
        listener = self._progress.create_socket_class(self._number)(fileno=_listen(self._context.settings).detach())
        site = web.SockSite(runner, listener, backlog=ACCEPTS_PER_ITERATION, ssl_context=tls)
        self._context.queue.start(self._number)
        control_socket = self._context.settings.list_sockets()[self._number]
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, setattr, self._entry, "is_leaving", True)
        async with await asyncio.start_unix_server(self._answer_control, control_socket, limit=MAX_MESSAGE_BYTES):
            # Meanwhile, new connections wait in the kernel's backlog.
            while tls and not tls.has_certificate:
                if self._entry.is_leaving:
                    return
                await asyncio.sleep(PERIOD_S)
            await site.start()
            # asyncio has one parameter for the accepts of an iteration and for the kernel's backlog.
            listener.listen(BACKLOG)
            while not self._entry.is_leaving:
                await self._sample_load(listener)
                self._return_memory()
            self._context.queue.stop()
            await site.stop()
            while self._entry.active or time.monotonic() - self._entry.answered_at < LINGER_S:  # noqa: ASYNC110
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
        self._entry.guard.named_keys.update(state.pop("named_keys", None))
        self._entry.guard.update(state["access"], state.get("models"))
        self._context.log.update(state["access_log"])
        self._context.balancer.update(state)
        self._context.updates.update(state)
        self._context.tls.renew(state["certificate"])
        report = self._context.build_report()
        report["keys_digest"] = self._entry.guard.named_keys.digest
        return report

    def _return_memory(self) -> None:
        """Schedule a trim of the heap after a peak of requests, because glibc would keep the freed memory."""
        self._peak = max(self._peak, self._entry.active)
        if self._peak >= max(MIN_PEAK, 10 * self._entry.active):
            self._peak = 0
            asyncio.get_running_loop().call_later(2 * ROUTER_IDLE_S + 1, trim_heap)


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

"""A mock rank and its clients on bare protocols, which cost less than the proxy between them.

Both run in one process, so a chunk's delay is read on one clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import sys
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any

from bench.proxies import PATH, MeasuredProxy
from yrnode.injected.middleware import marks

TIMEOUT_S = 60
READ_BYTES = 1 << 16
"""asyncio's default of 256 kB would make glibc map and unmap memory for each read."""
_HEAD_END = b"\r\n\r\n"
_LAST_CHUNK = b"0\r\n\r\n"
_TAIL_BYTES = 200
_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_SENT_AT = re.compile(rb"@([\d.]{16})@")
_EVENT = (
    b'data: {"id":"chatcmpl-8c1f0a2b","object":"chat.completion.chunk","created":1790000000,"model":"demo","choices":'
    b'[{"index":0,"delta":{"content":"@%016.6f@"},"logprobs":null,"finish_reason":null,"token_ids":null}]}\n\n'
)
_STREAM_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
_RESPONSE = json.dumps(
    {
        "id": "chatcmpl-8c1f0a2b",
        "choices": [{"index": 0, "message": {"role": "assistant", "content": "done " * 40}, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": 200, "completion_tokens": 40, "total_tokens": 240},
    }
).encode()


class MockRank:
    """Responds to a stream with one event, unless `holds_streams` leaves it open in `streams`."""

    def __init__(self) -> None:
        self.url = ""
        self.holds_streams = False
        self.streams: list[RankConnection] = []


class _Connection(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        transport.max_size = READ_BYTES


class RankConnection(_Connection):
    """Searches each request's body for `stream` and the ticket, and discards it."""

    def __init__(self, rank: MockRank) -> None:
        self._rank = rank
        self._head = self._tail = self._chunk = b""
        self._missing_bytes = 0
        self._is_stream = self._is_marked = False

    def data_received(self, data: bytes) -> None:
        if not self._missing_bytes:
            self._head += data
            if _HEAD_END not in self._head:
                return
            self._head, _, data = self._head.partition(_HEAD_END)
            length = _LENGTH.search(self._head)
            self._missing_bytes = int(length[1]) if length else 0
            self._is_stream = False
        self._missing_bytes -= len(data)
        data = self._tail + data
        self._is_stream |= b'"stream":true' in data
        self._tail = data[-_TAIL_BYTES:]
        if not self._missing_bytes:
            self._respond()
            self._head = self._tail = b""

    def send_event(self) -> None:
        self.transport.write(self._chunk % time.monotonic())

    def end_stream(self) -> None:
        self.transport.write(self._build_end())

    def _respond(self) -> None:
        if not self._head.startswith(f"POST {PATH} ".encode()):
            self._send_whole(b'{"choices": [], "data": []}')
        elif self._is_stream:
            self._begin_stream()
        else:
            self._send_whole(_RESPONSE)

    def _send_whole(self, body: bytes) -> None:
        head = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n" % len(body)
        if marks.USAGE_HEADER.encode() in self._head:
            head += b"%s: 200 64 40\r\n" % marks.USAGE_HEADER.encode()
        self.transport.write(head + b"\r\n" + body)

    def _begin_stream(self) -> None:
        self._is_marked = marks.TICKET.encode() in self._tail
        event = _EVENT + self._format_mark(b"[3735928559,[[15163]],7]")
        self._chunk = b"%x\r\n%s\r\n" % (len(event % 0), event)
        head = _STREAM_HEAD + _frame(self._format_mark(marks.BEGIN, b"serve"))
        if self._rank.holds_streams:
            self.transport.write(head)
            self._rank.streams.append(self)
        else:
            self.transport.write(head + self._chunk % time.monotonic() + self._build_end())

    def _build_end(self) -> bytes:
        return _frame(self._format_mark(marks.END) + marks.DONE + b"\n\n") + _LAST_CHUNK

    def _format_mark(self, *words: bytes) -> bytes:
        return marks.format_mark(*words) if self._is_marked else b""


class BareClient(_Connection):
    """Sends one request at a time, and records the delay of each event."""

    def __init__(self, proxy: MeasuredProxy) -> None:
        self.delays_s: list[float] = []
        self._proxy = proxy
        self._has_status = False
        self._tail = b""
        self._done: asyncio.Future[None] = asyncio.Future()

    def send(self, body: bytes) -> asyncio.Future[None]:
        """Send a chat request. The future is done at the end of its response."""
        head = (
            f"POST {PATH} HTTP/1.1\r\nHost: localhost\r\nAccept: application/json\r\nUser-Agent: bench\r\n"
            f"Content-Type: application/json\r\nAuthorization: Bearer {next(self._proxy.keys)}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        self._has_status = False
        self._tail = b""
        self._done = asyncio.Future()
        self.transport.write(head.encode() + body)
        return self._done

    def data_received(self, data: bytes) -> None:
        now = time.monotonic()
        if not (self._has_status or data.startswith(b"HTTP/1.1 200 ")):
            sys.exit(f"the proxy has refused a request: {data.decode(errors='replace')}")
        self._has_status = True
        for sent_at in _SENT_AT.findall(data):
            self.delays_s.append(now - float(sent_at))
        self._tail = self._tail[-_TAIL_BYTES:] + data
        if self._tail.endswith((b"\r\n" + _LAST_CHUNK, _RESPONSE)):
            assert marks.DONE in self._tail or _RESPONSE in self._tail, self._tail
            self._done.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        self._done.cancel()


def _frame(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data) if data else b""


@contextlib.asynccontextmanager
async def run_mock_rank() -> AsyncIterator[MockRank]:
    rank = MockRank()
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: RankConnection(rank), "127.0.0.1", 0, backlog=4096)
    rank.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    with contextlib.closing(server):
        yield rank


@contextlib.asynccontextmanager
async def connect_clients(proxy: MeasuredProxy, count: int) -> AsyncIterator[list[BareClient]]:
    loop = asyncio.get_running_loop()
    clients: list[BareClient] = []
    try:
        for _ in range(count):
            _, client = await loop.create_connection(
                lambda: BareClient(proxy), "127.0.0.1", proxy.port, ssl=proxy.tls
            )
            clients.append(client)
        yield clients
    finally:
        for client in clients:
            client.transport.close()


async def send_bodies(clients: Sequence[BareClient], bodies: Iterable[bytes]) -> None:
    """Send each body with the next free client, and wait for all responses."""
    remaining = iter(bodies)

    async def run_client(client: BareClient) -> None:
        for body in remaining:
            await client.send(body)

    await asyncio.wait_for(asyncio.gather(*map(run_client, clients)), TIMEOUT_S)

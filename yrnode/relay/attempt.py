"""Send a request to the router once, and pass on what is safe to pass on."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import aiohttp
from aiohttp import web
from yarl import URL

from yrnode.relay.client import EVENT_STREAM, RelayClient, RelayError, copy_headers
from yrnode.relay.messages import NO_ROUTER
from yrnode.relay.rank import marks

PROOF_EVENTS = 8
"""A request that gets so many new events does not kill at this place."""
MAX_HELD_BYTES = 16 << 20
"""A longer answer is passed on before its end, and is then not requested again."""
_NOT_IMPLEMENTED = 501
_MARK_AT = len(marks.PREFIX)


def _send(
    http: aiohttp.ClientSession, client: RelayClient, *without: str
) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
    request = client.request
    url = URL.build(path=request.rel_url.raw_path, query_string=request.rel_url.raw_query_string, encoded=True)
    headers = copy_headers(request.headers, *without)
    return http.request(request.method, url, headers=headers, data=client.build_body() or None, allow_redirects=False)


async def pass_through(http: aiohttp.ClientSession, client: RelayClient) -> web.StreamResponse:
    """For a request that never waits, and is sent only once."""
    try:
        async with _send(http, client) as upstream:
            client.take_headers(upstream.status, upstream.headers)
            client.response.content_length = upstream.content_length
            await client.response.prepare(client.request)
            async for data in upstream.content.iter_any():
                await client.write(data)
    except aiohttp.ClientConnectorError:
        return RelayError(503, NO_ROUTER, "the router does not run").create_response()
    except (aiohttp.ClientError, ConnectionError):
        if not client.response.prepared:
            return RelayError(502, "no_answer", "the router gave no answer").create_response()
        client.cut_off()
    return client.response


class RelayAttempt:
    def __init__(self, client: RelayClient, on_proof: Callable[[], None]) -> None:
        self.began_at = time.monotonic()
        self.group = ""
        """Known only for a stream."""
        self.events = 0
        self.was_taken = True
        """A rank may have had it."""
        self.error: web.Response | None = None
        self._is_rejected = False
        self._client = client
        self._on_proof = on_proof
        self._is_resumed = client.writes > 0

    @property
    def saw_dead_engine(self) -> bool:
        return b"EngineCore" in self._error_body

    @property
    def has_rank_error(self) -> bool:
        """A router's own errors have other forms."""
        return self._is_rejected or marks.is_server_error(b"data:" + self._error_body)

    @property
    def _error_body(self) -> bytes:
        return self.error.body if self.error is not None and isinstance(self.error.body, bytes) else b""

    async def run(self, http: aiohttp.ClientSession) -> web.StreamResponse | None:
        """None if the request needs another attempt."""
        try:
            async with _send(http, self._client, "accept-encoding") as upstream:
                if upstream.status != 200 or not (upstream.content_type == EVENT_STREAM or self._expects_events):
                    return await self._read_answer(upstream)
                self._client.take_headers(200, upstream.headers)
                # Some releases of the sample proxy declare a stream as JSON.
                if not self._client.response.prepared:
                    self._client.response.content_type = EVENT_STREAM
                return self._client.response if await self._copy_events(upstream.content) else None
        except (aiohttp.ClientError, ConnectionError) as e:
            self.was_taken = not isinstance(e, aiohttp.ClientConnectorError)
            return None

    @property
    def _expects_events(self) -> bool:
        return self._client.is_stream and self._client.is_completion

    async def _read_answer(self, upstream: aiohttp.ClientResponse) -> web.StreamResponse | None:
        client = self._client
        status = upstream.status
        body = bytearray()
        async for data in upstream.content.iter_any():
            body += data
            if status == 200 and (client.writes or client.is_stream or len(body) > MAX_HELD_BYTES):
                client.take_headers(status, upstream.headers)
                await client.write(bytes(body))
                body.clear()
        if status == 200 and not body:
            return client.response if client.writes else None
        answer = web.Response(status=status, headers=copy_headers(upstream.headers), body=bytes(body))
        if (status < 500 or status == _NOT_IMPLEMENTED) and not self._is_resumed:
            return await client.end_with(answer)
        self.error = answer
        self._is_rejected = status < 500
        self.was_taken = status >= 500 and (status != 503 or self.saw_dead_engine)
        return None

    async def _copy_events(self, content: aiohttp.StreamReader) -> bool:
        """Return whether the answer is complete. Events of a marked stream are held until their mark."""
        client = self._client
        is_marked = has_end = False
        events: list[bytes] = []
        rest = b""
        while data := await content.readany():
            *blocks, rest = (rest + data).replace(b"\r\n", b"\n").split(b"\n\n")
            safe = 0
            for block in blocks:
                if not block.startswith(marks.PREFIX):
                    if marks.is_server_error(block):
                        self.error = web.Response(status=500, body=block[5:], content_type="application/json")
                        break
                    if block.startswith(b"data") or not self._expects_events:
                        events.append(block)
                elif block.startswith(b"[", _MARK_AT):
                    client.steps += b"," + block[_MARK_AT:]
                    safe = len(events)
                elif (word := self._read_mark(block)) == marks.END:
                    has_end = True
                else:
                    is_marked = word == marks.BEGIN
            if events and not is_marked:
                if self._is_resumed:
                    self.was_taken = False
                    self._is_rejected = True
                    return False
                safe = len(events) - (events[-1] == marks.DONE)
            if safe:
                if self.events < PROOF_EVENTS <= self.events + safe:
                    self._on_proof()
                self.events += safe
                await client.write(b"\n\n".join(events[:safe]) + b"\n\n")
                del events[:safe]
            if self.error is not None:
                return False
        if events[-1:] == [marks.DONE] and (has_end or not is_marked):
            await client.write(b"\n\n".join(events) + b"\n\n")
            return True
        # Only completions have a last event that the relay knows.
        return self.events > 0 and not rest and not client.is_completion

    def _read_mark(self, block: bytes) -> bytes:
        word, _, text = block[_MARK_AT:].partition(b" ")
        if word == marks.REFUSE:
            raise RelayError(502, "stream_lost", f"the stream cannot continue: {text.decode(errors='replace')}")
        self.group = text.decode(errors="replace") or self.group
        return word

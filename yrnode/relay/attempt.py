"""Send a request to the router once, and pass on what is safe to pass on."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import aiohttp
from aiohttp import web
from yarl import URL

from yrnode.relay.client import RelayClient, RelayError, copy_headers
from yrnode.relay.event_stream import EventStreamReader
from yrnode.relay.messages import NO_ROUTER
from yrnode.relay.rank import marks

MAX_HELD_BYTES = 16 << 20
"""A longer answer is passed on before its end, and is then not requested again."""
_NOT_IMPLEMENTED = 501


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
        self.stream = EventStreamReader(client, on_proof)
        self.was_taken = True
        """A rank may have had it."""
        self.error: web.Response | None = None
        self._is_rejected = False
        self._client = client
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
                if not self.stream.accepts(upstream):
                    return await self._read_answer(upstream)
                if await self.stream.copy(upstream):
                    return self._client.response
                self.error = self.stream.error
                self._is_rejected = self.stream.is_replay_ignored
                self.was_taken = not self._is_rejected
                return None
        except (aiohttp.ClientError, ConnectionError) as e:
            self.was_taken = not isinstance(e, aiohttp.ClientConnectorError)
            return None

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

"""Requests to etcd's JSON gateway over HTTP, which every etcd since 3.4 serves on its client port."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypeVar

import aiohttp

from yrnode.model.json_text import parse_json_or, parse_object
from yrnode.model.message import Message
from yrnode.model.redaction import shorten_text
from yrnode.store import wire
from yrnode.store.errors import ResponseTooLong, StoreOverloaded, StoreUnavailable
from yrnode.store.http_responses import open_session, read_at_most
from yrnode.store.transport import (
    MAX_MESSAGE_BYTES,
    EtcdTransport,
    WatchStream,
    create_rejection,
    format_error,
    is_rejection,
)
from yrnode.store.wire import Json, Request, WatchRequest

T = TypeVar("T")


class HttpTransport(EtcdTransport):
    """One HTTP session with the endpoints of one etcd cluster."""

    _session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        self._closed = True
        if self._session is not None:
            await self._session.close()

    async def _send(self, endpoint: str, request: Request[T], token: str, connect_s: float | None) -> Json:
        with _convert_errors(endpoint, request.path):
            async with await self._post(endpoint, request, token, connect_s) as response:
                body = await read_at_most(response, MAX_MESSAGE_BYTES)
        return _read_response(endpoint, request.path, response, body)

    async def _open(self, endpoint: str, request: WatchRequest, token: str) -> WatchStream:
        with _convert_errors(endpoint, request.path):
            response = await self._post(endpoint, request, token)
            if response.status == 200:
                return _HttpWatch(self, endpoint, request, response)
            async with response:
                body = await read_at_most(response)
        _read_response(endpoint, request.path, response, body)
        raise StoreUnavailable(format_error(endpoint, request.path, f"HTTP {response.status}"))

    async def _post(
        self, endpoint: str, request: Request[T], token: str, connect_s: float | None = None
    ) -> aiohttp.ClientResponse:
        self.check_open(endpoint, request.path)
        if self._session is None:  # created here, because a session belongs to a running event loop
            tls = self._credentials.client_context()
            self._session = open_session(aiohttp.TCPConnector(limit=0, ssl=tls or True), tls=tls)
        headers = {"Content-Type": "application/json", **({"Authorization": token} if token else {})}
        url = f"{endpoint}/v3/{request.path}"
        data = json.dumps(request.body)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=connect_s)
        return await self._session.post(url, data=data, headers=headers, timeout=timeout, allow_redirects=False)


@dataclass
class _HttpWatch(WatchStream):
    """The response to `/v3/watch`: an endless body with one line of JSON for each message."""

    response: aiohttp.ClientResponse
    _buffer: bytearray = field(default_factory=bytearray)

    async def _receive(self) -> Json:
        line = await self._read_line()
        body = parse_object(line)
        result = body.get("result")
        if not isinstance(result, dict):
            _, text = wire.parse_error(body)
            text = text or f"not an etcd message: {line[:80]!r}"
            raise StoreUnavailable(self._format_error(text))
        return result

    def _has_message(self) -> bool:
        return b"\n" in self._buffer

    def close(self) -> None:
        self.response.close()

    async def _read_line(self) -> bytes:
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            with _convert_errors(self.endpoint, "watch"):
                chunk = await self.response.content.readany()
            if not chunk:
                raise StoreUnavailable(self._format_error(Message("the connection was closed", "连接已关闭")))
            self._buffer += chunk
            if len(self._buffer) > MAX_MESSAGE_BYTES:
                self.response.close()
                text = f"a message is longer than {MAX_MESSAGE_BYTES // 1024**2} MiB"
                raise ResponseTooLong(self._format_error(text))
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        return line


def _read_response(endpoint: str, path: str, response: aiohttp.ClientResponse, raw: bytes) -> Json:
    """Return the body of a successful response.

    Only an error that certainly comes from etcd itself is a rejection: proxies and other servers answer too.
    """
    status = response.status
    body = parse_json_or(raw, None)
    if status == 200 and isinstance(body, dict) and "error" not in body:
        result = body.get("result", body)
        # Without etcd's header an absent field must not be read as zero. One exception: etcd 3.4 sends {} if there
        # are no alarms.
        if isinstance(result, dict) and ("header" in result or path == wire.ALARMS):
            return result
    code, text = wire.parse_error(parse_object(raw))
    unavailable = StoreOverloaded if status == 429 else StoreUnavailable
    if text:
        # The gateway sends rejections with a status of 4xx, or with 200 if the call is a stream.
        if is_rejection(code, text, status):
            raise create_rejection(endpoint, path, code, text)
        raise unavailable(format_error(endpoint, path, f"HTTP {status}: {text}"), code=code)
    kind = response.headers.get("Content-Type", "no content type").partition(";")[0]
    start = shorten_text(" ".join(raw[:200].decode("utf-8", "replace").split()), 80)
    raise unavailable(format_error(endpoint, path, f"HTTP {status}, not an etcd response ({kind}): {start}"))


@contextlib.contextmanager
def _convert_errors(endpoint: str, path: str) -> Iterator[None]:
    """Raise the errors of a connection as StoreUnavailable."""
    try:
        yield
    except (aiohttp.ClientError, OSError) as error:
        was_not_sent = isinstance(error, (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError))
        text = str(error) or type(error).__name__
        if isinstance(error, asyncio.TimeoutError):
            text = Message("no response in time", "响应超时")
        elif isinstance(getattr(error, "os_error", None), ConnectionRefusedError):
            text = Message(text, "连接被拒绝")
        raise StoreUnavailable(format_error(endpoint, path, text), was_not_sent=was_not_sent) from error

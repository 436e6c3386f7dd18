"""Forward the typical chunk of a stream from the rank's socket straight to the client's, bypassing aiohttp.

Nearly every read is one HTTP chunk with one event and its step mark. Parsing it with aiohttp, and waking a task for
it, costs about as much CPU time as all the rest. Every other read takes that general path, and so does any read while
the client is slow. aiohttp does not notice a chunk that is missing as a whole.
"""

from __future__ import annotations

import asyncio
import re
from typing import Any

import aiohttp

from yrnode.injected.middleware import marks
from yrnode.relay.client import RelayClient

READ_BYTES = 1 << 16
"""The size of one socket read. asyncio's default is 256 kB, which glibc maps and unmaps for each read."""
_USUAL_CHUNK = re.compile(
    rb"(?P<size>[0-9a-fA-F]+)\r\n(?P<event>(?:event: .*\n)?data: .*\n\n)%s(?P<mark>\[.*)\n\n\r\n" % marks.PREFIX
)
_FRAME_BYTES = len(b"\r\n\r\n")


class FastPath(asyncio.Protocol):
    """A protocol that intercepts the reads of a stream's connection, and gives aiohttp only the unusual ones."""

    def __init__(self, client: RelayClient, content: aiohttp.StreamReader, transport: Any) -> None:
        self.passed_bytes = -1
        """How many bytes of `content` the general path has forwarded.

        The fast path is used only when that is all of them, so that events keep their order.
        """
        self._client = client
        self._content = content
        self._transport = transport
        self._general: asyncio.Protocol = transport.get_protocol()
        transport.max_size = READ_BYTES
        transport.set_protocol(self)
        # At the end of the stream, another request may get the connection at once.
        content.on_eof(self.detach)

    @classmethod
    def attach(cls, client: RelayClient, upstream: aiohttp.ClientResponse) -> FastPath | None:
        """Install the fast path on the rank's connection.

        Return None unless it is open and both sides are chunked.
        """
        if any(side.headers.get("Transfer-Encoding") != "chunked" for side in (upstream, client.response)):
            return None
        transport = upstream.connection.transport if upstream.connection else None
        return cls(client, upstream.content, transport) if transport and not transport.is_closing() else None

    def detach(self) -> None:
        self.passed_bytes = -1
        if not self._transport.is_closing() and self._transport.get_protocol() is self:
            self._transport.set_protocol(self._general)

    def data_received(self, data: bytes) -> None:
        found = _USUAL_CHUNK.fullmatch(data)
        if found and self.passed_bytes == self._content.total_bytes:
            size, event, mark = found.groups()
            is_whole_chunk = len(size) + int(size, 16) + _FRAME_BYTES == len(data)
            if is_whole_chunk and self._client.offer_event(event, mark):
                return
        self._general.data_received(data)

    def eof_received(self) -> bool | None:
        return self._general.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._general.connection_lost(exc)

    def pause_writing(self) -> None:
        self._general.pause_writing()

    def resume_writing(self) -> None:
        self._general.resume_writing()

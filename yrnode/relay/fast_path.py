"""Forward the typical chunk of a stream from the rank's socket straight to the client's, bypassing aiohttp.

Nearly every read is one HTTP chunk with one event and its step mark. Parsing it with aiohttp, and waking a task for
it, costs about as much CPU time as all the rest. Every other read takes that general path, and so does any read while
the client is slow. aiohttp does not notice a chunk that is missing as a whole.

A process that lags gets several chunks in one read. They take the fast path too, or it would lag further.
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
        if not (self.passed_bytes == self._content.total_bytes and self._forward(data)):
            self._general.data_received(data)

    def _forward(self, data: bytes) -> bool:
        """Forward a read that consists of usual chunks, in one write. Return whether it was forwarded."""
        events = []
        steps = []
        end = 0
        while end < len(data):
            found = _USUAL_CHUNK.match(data, end)
            if found is None:
                return False
            size, event, step = found.groups()
            end += len(size) + int(size, 16) + _FRAME_BYTES
            if end != found.end():
                return False
            events.append(event)
            steps.append(step)
        return self._client.offer_events(events, steps)

    def eof_received(self) -> bool | None:
        return self._general.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._general.connection_lost(exc)

    def pause_writing(self) -> None:
        self._general.pause_writing()

    def resume_writing(self) -> None:
        self._general.resume_writing()

"""Pass the usual read of a stream from the rank's socket straight to the client's.

Nearly every read is one HTTP chunk with one event and its step mark. Parsing it with aiohttp, and waking a task for
it, costs about as much CPU time as all the rest. Every other read takes that general path, and so does any read
while the client is slow. aiohttp does not notice a chunk that is missing as a whole.
"""

from __future__ import annotations

import asyncio
import re
from typing import Any

import aiohttp

from yrnode.injected.middleware import marks
from yrnode.relay.client import RelayClient

READ_BYTES = 1 << 16
"""asyncio allocates 256 kB for each read, which glibc maps and unmaps each time."""
_USUAL_CHUNK = re.compile(
    rb"(?P<size>[0-9a-fA-F]+)\r\n(?P<event>(?:event: .*\n)?data: .*\n\n)%s(?P<mark>\[.*)\n\n\r\n" % marks.PREFIX
)
_FRAME_BYTES = len(b"\r\n\r\n")


class FastPath(asyncio.Protocol):
    """Stands between the transport of a stream and aiohttp's protocol until the stream ends."""

    def __init__(self, client: RelayClient, content: aiohttp.StreamReader, transport: Any) -> None:
        self.passed_bytes = -1
        """How many bytes of `content` the general path has passed on. No read may overtake the others."""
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
        """Return None unless both sides have chunks, and the stream is still open."""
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

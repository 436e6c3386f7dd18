"""Read the event stream of one attempt, and pass on the events that are safe to pass on."""

from __future__ import annotations

from collections.abc import Callable

import aiohttp
from aiohttp import web

from yrnode.relay.client import EVENT_STREAM, RelayClient, RelayError
from yrnode.relay.rank import marks

PROOF_EVENTS = 8
"""A request that gets so many new events does not kill at this place."""
_MARK_AT = len(marks.PREFIX)


class EventStreamReader:
    def __init__(self, client: RelayClient, on_proof: Callable[[], None]) -> None:
        self.group = ""
        """The group that the marks name. It is empty for a stream without marks."""
        self.events = 0
        """How many events the client has received from this attempt."""
        self.error: web.Response | None = None
        """The server error that has ended the stream."""
        self.is_replay_ignored = False
        """The rank has begun a new answer instead of continuing the old one."""
        self._client = client
        self._on_proof = on_proof
        self._is_resumed = client.writes > 0

    @property
    def is_expected(self) -> bool:
        return self._client.is_stream and self._client.is_completion

    def accepts(self, upstream: aiohttp.ClientResponse) -> bool:
        """Return whether the answer is an event stream."""
        return upstream.status == 200 and (upstream.content_type == EVENT_STREAM or self.is_expected)

    async def copy(self, upstream: aiohttp.ClientResponse) -> bool:
        """Pass the stream on to the client, and return whether the answer is complete."""
        self._client.take_headers(200, upstream.headers)
        # Some releases of the sample proxy declare a stream as JSON.
        if not self._client.response.prepared:
            self._client.response.content_type = EVENT_STREAM
        return await self._copy_events(upstream.content)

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
                    if block.startswith(b"data") or not self.is_expected:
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
                    self.is_replay_ignored = True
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

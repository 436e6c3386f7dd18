"""Read the event stream of one attempt, and pass on the events that are safe to pass on."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import aiohttp
from aiohttp import web

from yrnode.injected.middleware import marks
from yrnode.relay.client import EVENT_STREAM, RelayClient
from yrnode.relay.errors import InvalidRequestError, parse_error_event
from yrnode.relay.fast_path import FastPath

PROOF_EVENTS = 8
"""The number of new events after which an attempt has shown that its request does not crash the engine."""
_STEP_MARK = marks.PREFIX + b"["
_MARK_AT = len(marks.PREFIX)
_OPENING_EVENTS = (b"event: message_start\n", b"event: response.created\n", b"event: response.in_progress\n")
_BLOCK_END = re.compile(rb"\n\r?\n")
_BUSY = 429


class EventStreamReader:
    """Forwards a rank's event stream to the client.

    Each event of a marked stream is held until its mark arrives, so that the client has exactly what another rank can
    replay.
    """

    def __init__(self, client: RelayClient, on_proof: Callable[[], None]) -> None:
        self.group = ""
        """The group that the marks name. It is empty for a stream without marks."""
        self.error: web.Response | None = None
        """The error event that has ended the stream, if it is a server error or an overload."""
        self.passed_status = 0
        """The status of an error event for a client's mistake, which is forwarded. It is 0 without one."""
        self.is_replay_ignored = False
        """Whether the rank has begun a new response instead of resuming the interrupted one."""
        self.refusal = ""
        """Why the rank cannot continue the stream, such as other weights."""
        self.has_generation_error = False
        """Whether the engine has ended the request with an error. An error event may follow, but need not."""
        self.interruption = ""
        """Why the rank has ended the attempt, as a value of `Interruption`."""
        self.is_marked = False
        """Whether our middleware has taken the request's ticket, and marks the events."""
        self._client = client
        self._earlier_events = client.events
        self._on_proof = on_proof
        self._is_resumed = client.writes > 0
        self._has_output = not client.api
        """Whether real output has arrived. Until then a stream without marks is held, so that it can be retried."""
        self._has_end_mark = False
        self._is_complete = False
        self._held: list[bytes] = []
        self._rest = bytearray()
        """The received beginning of an event or a mark that is not complete yet."""

    @property
    def events(self) -> int:
        """How many events the client has received since this attempt began."""
        return self._client.events - self._earlier_events

    def accepts(self, upstream: aiohttp.ClientResponse) -> bool:
        """Return whether the response is an event stream.

        Some releases of vLLM's sample proxy declare one as JSON.
        """
        is_expected = self._client.is_stream and self._client.api == marks.COMPLETIONS
        return upstream.status == 200 and (upstream.content_type == EVENT_STREAM or is_expected)

    async def copy(self, upstream: aiohttp.ClientResponse) -> bool:
        """Forward the stream to the client, and return whether the response is complete."""
        client = self._client
        client.take_headers(200, upstream.headers)
        if not client.response.prepared:
            client.response.content_type = EVENT_STREAM
        await self._copy_events(upstream)
        if self._has_failed or self.has_generation_error:
            return False
        if self._is_complete:
            client.is_complete = True
            await client.write(self._release(len(self._held)))
            return True
        # The relay does not know the last event of other APIs.
        return not client.api and self.events > 0 and not self._rest

    async def _copy_events(self, upstream: aiohttp.ClientResponse) -> None:
        fast_path = None
        read_bytes = 0
        try:
            while not self._has_failed and (data := await upstream.content.readany()):
                read_bytes += len(data)
                if count := self._read_blocks(data):
                    await self._client.write(self._release(count))
                if self._is_steady and (fast_path := fast_path or FastPath.attach(self._client, upstream)):
                    fast_path.passed_bytes = read_bytes
        except aiohttp.ClientError:
            # The connection may break between the last event and the end of the body.
            if not self._is_complete:
                raise
        finally:
            if fast_path:
                fast_path.detach()

    @property
    def _has_failed(self) -> bool:
        return self.error is not None or self.is_replay_ignored or bool(self.refusal or self.interruption)

    @property
    def _is_steady(self) -> bool:
        """Whether the fast path may take over, because further events with their marks need only be forwarded."""
        return self.is_marked and not self._held and not self._rest and self.events >= PROOF_EVENTS

    def _read_blocks(self, data: bytes) -> int:
        """Parse received bytes into events and marks, and return how many of the held events the client may get."""
        if self._rest:
            # A large event is copied only once, when its end arrives.
            has_ended = _BLOCK_END.search(self._rest[-2:] + data)
            self._rest += data
            if not has_ended:
                return 0
            data = bytes(self._rest)
        blocks = data.replace(b"\r\n", b"\n").split(b"\n\n")
        self._rest[:] = blocks.pop()
        safe = 0
        for block in blocks:
            if self._has_failed:
                break
            if block.startswith(_STEP_MARK):
                self._client.steps += b"," + block[_MARK_AT:]
                safe = len(self._held)
            elif block.startswith(marks.CLOSING_EVENTS):
                self._read_closing_event(block)
            elif block.startswith(b":" if self._client.api else marks.PREFIX):
                self._read_comment(block)
            elif block and not self.has_generation_error:
                self._held.append(block)
                if not self.is_marked and (self._has_output or not is_empty_event(block)):
                    self._has_output = True
                    safe = len(self._held)
        if self._is_resumed and self._held and not self.is_marked:
            self.is_replay_ignored = True
            return 0
        return safe

    def _read_closing_event(self, event: bytes) -> None:
        is_trusted = self._has_end_mark or not self.is_marked
        if event.startswith(marks.ERROR_EVENTS):
            error = parse_error_event(event)
            if marks.is_server_error(event) or error.status == _BUSY:
                self.error = error
                return
            self.passed_status = error.status
        is_empty = not (self.is_marked or self._has_output or self._is_complete)
        if is_empty and event.startswith((marks.DONE, marks.MESSAGE_STOP)):
            self.has_generation_error = True
        self._held.append(event)
        self._is_complete = is_trusted

    def _read_comment(self, block: bytes) -> None:
        if not block.startswith(marks.PREFIX):
            return
        word, _, argument = block[_MARK_AT:].partition(b" ")
        if word == marks.USAGE:
            self._client.trace.record_rank_counts(argument)
            return
        text = argument.decode(errors="replace")
        if word == marks.INVALID:
            raise InvalidRequestError("invalid_request", text)
        if word == marks.REFUSE:
            self.refusal = text
        elif word == marks.INTERRUPT:
            self.interruption = text
        elif word == marks.FAIL:
            self.has_generation_error = True
        elif word == marks.END:
            self._has_end_mark = True
        elif word in (marks.BEGIN, marks.PLAIN):
            self.is_marked = word == marks.BEGIN
            self.group = text

    def _release(self, count: int) -> bytes:
        """Remove the first held events, and return them for the client."""
        if self.events < PROOF_EVENTS <= self.events + count:
            self._on_proof()
        self._client.events += count
        data = b"\n\n".join(self._held[:count]) + b"\n\n"
        del self._held[:count]
        return data


def is_empty_event(event: bytes) -> bool:
    """Return whether vLLM also sends this event for a request that fails before its first token.

    After a failed load from the external cache, vLLM 0.23 sends only such events, and ends the stream as a success.
    An event of an unknown form is not empty, so that it is forwarded.
    """
    if event.startswith(_OPENING_EVENTS):
        return True
    try:
        data = json.loads(event.partition(b"data:")[2])
        if event.startswith(b"event: message_delta\n"):
            return not data["usage"]["output_tokens"]
        return all(map(_has_only_role, data["choices"]))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return False


def _has_only_role(choice: Any) -> bool:
    return not choice.get("finish_reason") and [key for key, value in choice["delta"].items() if value] == ["role"]

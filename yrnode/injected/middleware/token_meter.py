"""Count the tokens of one relayed request, and report them beside its response, which stays as it is.

A stream gets the mark `usage` before an event whose counts have changed. A step mark has the completion tokens
itself, so a stream with step marks gets only a few. Any other response gets the counts in a header or a field.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar

from yrnode.injected.middleware import asgi, marks
from yrnode.injected.middleware.asgi import Message, Send

MAX_EXTENDED_BYTES = 1 << 20
"""The longest body that gets the field. A relay passes a much longer one on before it has read its end."""


class TokenMeter:
    """The tokens of all sequences of a request. The choices of one prompt share its prompt tokens, as in `usage`."""

    def __init__(self) -> None:
        self.completion_tokens = 0
        self.is_broken = False
        """Whether an output of the engine could not be read, so that nothing more is reported."""
        self._prompt_tokens = 0
        self._cached_tokens: int | None = 0
        self._cached_by_prompt: dict[str, int] = {}
        self._has_new_prompt = False
        self._reported_completion = 0

    def add_prompt(self, prompt_id: str, tokens: int, cached_tokens: int | None) -> None:
        """Count the prompt of a sequence at its first output. `cached_tokens` is None if they are unknown."""
        cached = min(tokens, cached_tokens or 0)
        earlier = self._cached_by_prompt.get(prompt_id)
        if earlier is None:
            self._prompt_tokens += tokens
        else:
            # The later choices find the prompt that the first one has computed.
            cached = min(cached, earlier)
        self._cached_by_prompt[prompt_id] = cached
        if cached_tokens is None or self._cached_tokens is None:
            self._cached_tokens = None
        else:
            self._cached_tokens += cached - (earlier or 0)
        self._has_new_prompt = True

    def take_step_count(self) -> bytes:
        """Return the last item of a step mark, after a comma."""
        self._reported_completion = self.completion_tokens
        return b"" if self.is_broken else b",%d" % self.completion_tokens

    def take_mark(self) -> bytes:
        """Return the mark `usage`, or nothing if the relay has the present counts."""
        if not self._has_new_prompt and self._reported_completion == self.completion_tokens:
            return b""
        self._has_new_prompt = False
        self._reported_completion = self.completion_tokens
        counts = self.format_counts()
        return marks.format_mark(marks.USAGE, counts) if counts else b""

    def add_field(self, body: bytes) -> bytes:
        """Return a JSON response with the counts as its last field."""
        counts = self.format_counts()
        if not (counts and body.endswith(b"}") and len(b"{}") < len(body) <= MAX_EXTENDED_BYTES):
            return body
        return b'%s,"%s":"%s"}' % (body[:-1], marks.USAGE_FIELD.encode(), counts)

    def format_counts(self) -> bytes:
        """Return the counts as `marks.USAGE` describes them, or nothing before the first output."""
        if self.is_broken:
            return b"- - -"
        if not self._cached_by_prompt:
            return b""
        cached = b"-" if self._cached_tokens is None else b"%d" % self._cached_tokens
        return b"%d %s %d" % (self._prompt_tokens, cached, self.completion_tokens)


CURRENT_METER: ContextVar[TokenMeter | None] = ContextVar("meter", default=None)


class MeteredResponse:
    """Sends one response with the counts of its meter.

    It adds a header or a field only if the relay has asked for it, and so removes it.
    """

    def __init__(self, send: Send, meter: TokenMeter, *, may_add_header: bool, may_add_field: bool) -> None:
        self._send = send
        self._meter = meter
        self._may_add_header = may_add_header
        self._may_add_field = may_add_field
        self._is_stream = False
        self._held_start: Message | None = None

    def send(self, message: Message) -> Awaitable[None]:
        if self._is_stream:
            if mark := self._meter.take_mark():
                message["body"] = mark + message.get("body", b"")
        elif message["type"] == "http.response.start":
            self._is_stream = asgi.begins_event_stream(message)
            if self._may_add_header and not self._is_stream and (counts := self._meter.format_counts()):
                message = {**message, "headers": [*message["headers"], (marks.USAGE_HEADER.encode(), counts)]}
            if self._may_add_field and not self._is_stream and message["status"] == 200:
                self._held_start = message
                return asyncio.sleep(0)
        elif start := self._held_start:
            self._held_start = None
            return self._send_with_field(start, message)
        return self._send(message)

    async def _send_with_field(self, start: Message, message: Message) -> None:
        if not message.get("more_body"):
            body = self._meter.add_field(message.get("body", b""))
            message = {**message, "body": body}
            headers = [(name, value) for name, value in start["headers"] if name != b"content-length"]
            start = {**start, "headers": [*headers, (b"content-length", b"%d" % len(body))]}
        await self._send(start)
        await self._send(message)

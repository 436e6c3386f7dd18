"""Read the outputs of one request, and count them with the middleware's meter, as its hook does in vLLM."""

from __future__ import annotations

import contextlib
from importlib import import_module
from typing import Any

from aiohttp import web

from yrnode.fake_vllm.exchanges import RESUMPTION
from yrnode.fake_vllm.frontend import PendingRequest, read_output


class MeteredOutputs:
    """The outputs of a request. `earlier`: the tokens of a resumed stream. `prefill_hits`: those of its handoff."""

    def __init__(
        self, pending: PendingRequest, earlier: int, prefill_hits: int | None, *, is_transferred: bool
    ) -> None:
        self._pending = pending
        self._earlier = earlier
        self._prefill_hits = prefill_hits
        self._is_transferred = is_transferred
        self._meter: Any = None
        self._header = ""
        self._has_field = False

    def attach_meter(self, request: web.Request, journal: Any) -> None:
        """Begin to count, if a relay has sent the request."""
        # Delete in 0.8.0: the suppression, for the middleware that a daemon of 0.6.0 gives to this server.
        with contextlib.suppress(ModuleNotFoundError):
            module = import_module(f"{RESUMPTION}.token_meter")
            if module.marks.USAGE_HEADER in request.headers:
                self._header = module.marks.USAGE_HEADER
            if self._header or journal:
                self._meter = module.TokenMeter()
            if journal:
                journal.meter = self._meter
                self._has_field = journal.asks_for_usage_field

    async def read(self) -> tuple[str, str | None]:
        text, reason = await read_output(self._pending)
        if text and self._meter:
            if not self._meter.completion_tokens:
                cached = self._prefill_hits if self._is_transferred else self._pending.cached_tokens
                self._meter.add_prompt("", self._pending.prompt_tokens, cached)
                self._meter.completion_tokens = self._earlier
            self._meter.completion_tokens += 1
        return text, reason

    def take_mark(self) -> bytes:
        return self._meter.take_mark() if self._meter else b""

    def add_counts(self, response: web.Response) -> web.Response:
        if self._has_field:
            response.body = self._meter.add_field(response.body)
        if self._header and (counts := self._meter.format_counts()):
            response.headers[self._header] = counts.decode()
        return response

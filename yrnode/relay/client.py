"""The request of a client, and what it has received."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
from collections.abc import Mapping
from typing import Any

from aiohttp import web

from yrnode.relay.demand import read_demand
from yrnode.relay.headers import copy_headers
from yrnode.relay.rank import marks

COMMENT_PERIOD_S = 1.0
RETRY_AFTER_S = 5
EVENT_STREAM = "text/event-stream"
_INFERENCE = (
    *(marks.PATH_SUFFIX, "/messages", "/responses", "/generate", "/invocations", "/transcriptions", "/translations"),
    *("/embeddings", "/embed", "/pooling", "/classify", "/score", "/rerank"),
)


class RelayError(Exception):
    """The relay ends a request itself."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.body = {"error": {"message": message, "type": "relay_error", "param": None, "code": code}}

    def create_response(self) -> web.Response:
        response = web.json_response(self.body, status=self.status)
        if self.status == 503:
            response.headers["Retry-After"] = str(RETRY_AFTER_S)
            # The next connection may reach another relay.
            response.force_close()
        return response


class RelayClient:
    def __init__(self, request: web.Request, body: bytes, *, sends_tickets: bool) -> None:
        fields = _parse_object(body)
        if marks.has_ticket(fields):
            raise RelayError(400, "reserved_argument", f"{marks.ARGUMENTS}.{marks.TICKET} is reserved; remove it")
        is_stored = request.path.endswith("/responses") and (fields.get("store") or fields.get("background"))
        is_test = request.query.get("probe") == "yrnode"
        self.request = request
        self.demand = read_demand(request.method, request.path, fields, body)
        self.may_repeat = (
            request.method == "POST" and request.path.endswith(_INFERENCE) and not (is_stored or is_test)
        )
        self.is_completion = request.path.endswith(marks.PATH_SUFFIX)
        self.is_stream = fields.get("stream") is True
        self.fingerprint = hashlib.sha256(body).hexdigest()[:32]
        self.response = web.StreamResponse(headers={"Content-Type": EVENT_STREAM, "Cache-Control": "no-cache"})
        self.steps = bytearray()
        """The step marks of all that it has received."""
        self.writes = 0
        self._body = body
        self._arguments: dict[str, Any] | None = None
        arguments = fields.pop(marks.ARGUMENTS, None) or {}
        if sends_tickets and self.may_repeat and self.is_completion and fields and isinstance(arguments, dict):
            self._arguments = arguments
            self._body = _encode(fields)

    @property
    def can_continue(self) -> bool:
        return bool(self.steps) or not self.writes

    def build_body(self) -> bytes:
        if self._arguments is None:
            return self._body
        added = _encode({marks.ARGUMENTS: self._arguments | marks.create_ticket(self.steps)})
        return b",".join((memoryview(self._body)[:-1], added[1:]))

    def take_headers(self, status: int, headers: Mapping[str, str]) -> None:
        if not self.response.prepared:
            self.response = web.StreamResponse(status=status, headers=copy_headers(headers))

    async def write(self, data: bytes) -> None:
        """Waits while the client does not read, so that the rank's connection is not read either."""
        if not self.writes:
            await self.response.prepare(self.request)
        self.writes += 1
        await self.response.write(data)

    async def keep_alive(self, hold_s: float) -> None:
        """Send comments while the stream has no events."""
        await asyncio.sleep(hold_s)
        seen = 0
        with contextlib.suppress(ConnectionError):
            while self.response.content_type == EVENT_STREAM:
                if self.writes == seen:
                    await self.response.prepare(self.request)
                    await self.response.write(b": waiting\n\n")
                seen = self.writes
                await asyncio.sleep(COMMENT_PERIOD_S)

    async def end_with(self, answer: web.Response) -> web.StreamResponse:
        """After the headers, an error is an event."""
        if not self.response.prepared:
            return answer
        if self.response.content_type != EVENT_STREAM:
            self.cut_off()
            return self.response
        body = answer.body if isinstance(answer.body, bytes) else b""
        error = _parse_object(body).get("error")
        if not isinstance(error, dict):
            error = {"message": body.decode(errors="replace") or answer.reason, "code": answer.status}
        name = b"" if self.is_completion else b"event: error\n"
        with contextlib.suppress(ConnectionError):
            await self.response.write(b"%sdata: %s\n\n" % (name, _encode({"error": error})))
        return self.response

    def cut_off(self) -> None:
        """Otherwise half an answer would look complete."""
        if self.request.transport is not None:
            self.request.transport.close()


def _parse_object(body: bytes) -> dict[str, Any]:
    """Empty for anything else."""
    try:
        value = json.loads(body)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def _encode(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")

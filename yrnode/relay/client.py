"""The client's side of a request: its body, and the response that it has received so far."""

from __future__ import annotations

import contextlib
import hashlib
import json
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from aiohttp import web
from pydantic_core import from_json

from yrnode.injected.middleware import cache_salts, marks
from yrnode.relay.access import Access
from yrnode.relay.cache_salt import choose_salt, insert_salt
from yrnode.relay.cors import build_cors_headers
from yrnode.relay.demand import read_demand, read_max_tokens
from yrnode.relay.errors import RelayError, format_error_event
from yrnode.relay.headers import copy_headers
from yrnode.relay.protocol.messages import CorsRules
from yrnode.relay.protocol.paths import is_inference
from yrnode.relay.protocol.request_id import shorten_id
from yrnode.relay.request_trace import get_trace, is_test_request

EVENT_STREAM = "text/event-stream"
SMALL_WRITE_BYTES = 8192
"""Up to this many bytes in its buffer, a transport does not make its writer wait."""
_UNBUFFERED = {"X-Accel-Buffering": "no"}
"""The header that keeps nginx from holding events and comments back until its buffer is full."""
_OWN_STREAM_HEADERS = {"Content-Type": EVENT_STREAM, "Cache-Control": "no-cache", **_UNBUFFERED}
UNAVOIDED_SHARE = 1 / 16
"""The share of requests that may go to an avoided replica, and so show whether it has recovered."""
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
_RANDOM = random.SystemRandom()


class RelayClient:
    """One request of a client, and its response. It outlives the attempts, which all write through it."""

    def __init__(
        self, request: web.Request, body: bytes, access: Access, *, sends_tickets: bool, has_router: bool = True
    ) -> None:
        fields = _parse_fields(request, body)
        if marks.has_ticket(fields):
            raise RelayError(400, "reserved_argument", f"{marks.ARGUMENTS}.{marks.TICKET} is reserved; remove it")
        self.api = marks.find_api(request.path)
        is_background = self.api == marks.RESPONSES and fields.get("background")
        self.request = request
        self.access = access
        self.salt = choose_salt(access, fields)
        """The salt of the prefix cache of the client's key, or an empty string."""
        path = request.rel_url.raw_path
        self.demand = read_demand(request.method, path, fields, body, has_router=has_router, salt=self.salt)
        if is_test_request(request) or _RANDOM.random() < UNAVOIDED_SHARE:
            self.demand = replace(self.demand, ignores_avoidance=True)
        self.is_inference = is_inference(request.method, request.path)
        self.may_repeat = self.is_inference and not (is_background or is_test_request(request))
        self.is_stream = fields.get("stream") is True
        self.trace = get_trace(request)
        self.trace.describe_request(
            self.demand.model, len(body), is_inference=self.may_repeat, is_stream=self.is_stream
        )
        self.trace.record.max_tokens = read_max_tokens(fields)
        self.fingerprint = hashlib.sha256(body).hexdigest()[:32]
        self.response = web.StreamResponse(headers=_OWN_STREAM_HEADERS)
        self._has_upstream_headers = False
        self.is_complete = False
        """Whether the next write may end the response, or a write has ended it."""
        self.steps = self.trace.steps = bytearray()
        """The step marks of all events that the client has received, each after a comma."""
        self.writes = 0
        self.events = 0
        self._has_bad_words = bool(fields.get("bad_words"))
        self._body = body
        self._open_arguments = b""
        """The JSON text of `vllm_xargs` up to where the ticket is inserted. Empty if the body gets no ticket."""
        self._arguments_at = 0
        self.asks_for_usage_field = has_router and not self.is_stream
        if self.salt and fields and self.is_inference and self.demand.may_reach_engine:
            self._add_salt(fields)
        if sends_tickets and self.may_repeat and self.api:
            # A body that is nested too deeply to be encoded passes unchanged.
            with contextlib.suppress(RecursionError):
                self._make_room_for_ticket(fields)

    def _add_salt(self, fields: dict[str, Any]) -> None:
        """Put the salt into the body and into its fields, in place of the client's own. Raises RelayError."""
        body = insert_salt(self._body, fields, self.salt)
        fields[cache_salts.FIELD] = self.salt
        try:
            self._body = body or encode_body(fields)
        except RecursionError:
            raise RelayError(400, "invalid_json", "the request body is nested too deeply") from None

    def _make_room_for_ticket(self, fields: dict[str, Any]) -> None:
        """Keep the body as a JSON object in UTF-8 without `vllm_xargs`, which each attempt adds at its end."""
        arguments = fields.get(marks.ARGUMENTS) or {}
        others = {name: value for name, value in fields.items() if name != marks.ARGUMENTS}
        if not (others and isinstance(arguments, dict)):
            return
        body = self._body.strip()
        if marks.ARGUMENTS in fields or not (body.startswith(b"{") and body.endswith(b"}")):
            body = encode_body(others)
        self._body = body
        self._arguments_at = len(body) - len(b"}")
        own_arguments = encode_body(arguments)[1:-1] + b"," if arguments else b""
        if self.asks_for_usage_field:
            own_arguments += b'"%s":1,' % marks.USAGE_FIELD.encode()
        self._open_arguments = b'"%s":{%s' % (marks.ARGUMENTS.encode(), own_arguments)

    @property
    def short_id(self) -> str:
        return shorten_id(self.trace.record.id)

    @property
    def can_continue(self) -> bool:
        # Delete in 0.8.0, with `_has_bad_words`: a cluster of 0.6.0 may still have a rank that 0.5.0 has started.
        # It marks a stream with `bad_words`, but would complete a banned sequence after a cut.
        return (bool(self.steps) and not self._has_bad_words) or not self.writes

    def build_body(self) -> bytes:
        """Return the request body with the current ticket.

        It replaces the stored body, so that memory has one copy.
        """
        if self._open_arguments:
            others = memoryview(self._body)[: self._arguments_at]
            ticket = encode_body(marks.create_ticket(self.steps)).removeprefix(b"{")
            self._body = b"".join((others, b",", self._open_arguments, ticket, b"}"))
        return self._body

    def take_headers(self, status: int, headers: Mapping[str, str]) -> None:
        if not self.response.prepared:
            self.response = _create_response(status, headers)
            self._has_upstream_headers = True

    async def write(self, data: bytes) -> None:
        """Send a part of the response to the client.

        This waits while the client does not read, so that the relay stops reading from the rank too.
        """
        if not self.writes:
            # The headers then share a system call with the first data, as those of a `web.Response` do.
            self.response._send_headers_immediately = False
            await self.response.prepare(self.request)
        self.writes += 1
        self.trace.record_output(data)
        transport = self.request.transport
        if self.is_complete and transport and transport.get_write_buffer_size() + len(data) <= SMALL_WRITE_BYTES:
            # That saves a system call. It must not wait, or the ended response could still be interrupted.
            await self.response.write_eof(data)
        else:
            self.is_complete = False
            await self.response.write(data)

    def offer_event(self, event: bytes, step_mark: bytes) -> bool:
        """Write one event straight to the client's socket unless that would wait. Return whether it was written."""
        transport = self.request.transport
        if transport is None or transport.is_closing() or transport.get_write_buffer_size():
            return False
        self.steps += b"," + step_mark
        self.writes += 1
        self.events += 1
        transport.write(b"%x\r\n%s\r\n" % (len(event), event))
        return True

    async def write_comment(self, cors_rules: Sequence[CorsRules]) -> None:
        """Send an SSE comment, so that the client of an idle stream does not time out."""
        if not (self._has_upstream_headers or self.response.prepared):
            cors_headers = build_cors_headers(self.request, cors_rules)
            if cors_headers is None:
                # A browser would discard the stream, so it waits for the headers of a rank.
                return
            self.response.headers.update(cors_headers)
        if self.response.content_type == EVENT_STREAM and not self.is_complete:
            with contextlib.suppress(ConnectionError):
                await self.response.prepare(self.request)
                await self.response.write(b": waiting\n\n")

    async def end_with(self, answer: web.Response) -> web.StreamResponse:
        """End the request with this response. If a stream has already begun, send it as an error event instead."""
        if not self.response.prepared:
            return answer
        if self.response.content_type != EVENT_STREAM:
            self.cut_off()
            return self.response
        with contextlib.suppress(ConnectionError):
            await self.response.write(format_error_event(self.request.path, answer, self.events))
        return self.response

    def cut_off(self) -> None:
        """Close the client's connection, so that a partial response does not look complete."""
        if self.request.transport is not None:
            self.request.transport.close()


def _create_response(status: int, headers: Mapping[str, str]) -> web.StreamResponse:
    response = web.StreamResponse(status=status, headers=copy_headers(headers))
    if response.content_type == EVENT_STREAM:
        response.headers.update(_UNBUFFERED)
    return response


def _parse_fields(request: web.Request, body: bytes) -> dict[str, Any]:
    """Return the fields of a JSON object, and none for any other body. Raises RelayError if JSON is required."""
    try:
        fields = parse_body(body)
    except json.JSONDecodeError as e:
        problem = f"is not valid JSON: {e}"
    except UnicodeDecodeError:
        problem = "is not valid JSON: it is not UTF-8"
    except (ValueError, RecursionError):
        # It is refused whatever its headers are, because a rank with higher limits could find a ticket in it.
        message = "the request body is not valid JSON: it is nested too deeply, or contains a number that is too long"
        raise RelayError(400, "invalid_json", message) from None
    else:
        if isinstance(fields, dict):
            return fields
        problem = "is not a JSON object"
    if _needs_json(request):
        raise RelayError(400, "invalid_json", f"the request body {problem}")
    return {}


def _needs_json(request: web.Request) -> bool:
    if not is_inference(request.method, request.path):
        return False
    return request.content_type == "application/json" or request.path.endswith(marks.APIS)


def parse_body(body: bytes) -> object:
    """Parse a request body as vLLM does: return or raise what `json.loads` would, in less time."""
    try:
        return from_json(body, allow_inf_nan=True, cache_strings="all")
    except ValueError:
        # Only `json.loads` accepts a BOM, UTF-16, UTF-32, lone surrogates and more than 200 levels.
        return json.loads(body)


def encode_body(value: object) -> bytes:
    """Encode a value as compact JSON in UTF-8, in which a lone surrogate is escaped."""
    return _ENCODER.encode(value).encode(errors="backslashreplace")

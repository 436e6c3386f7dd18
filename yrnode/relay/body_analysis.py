"""Do all work that needs a request's parsed body: check it, describe it, and prepare it for the ranks.

The result is small, so a child process can do the work for a body that would pause the streams.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
from functools import partial
from typing import Any

from aiohttp import web
from msgspec import Struct

from yrnode.injected.middleware import cache_salts, marks
from yrnode.relay.access import Access
from yrnode.relay.cache_salt import choose_salt, format_salt, replace_salt
from yrnode.relay.child_process import run_in_child
from yrnode.relay.demand import Demand, read_demand, read_max_tokens
from yrnode.relay.errors import RelayError
from yrnode.relay.json_body import SlowBodyError, encode_body, parse_body
from yrnode.relay.protocol.messages import RelaySettings
from yrnode.relay.protocol.paths import is_inference
from yrnode.relay.request_trace import is_test_request

ALWAYS_LIGHT_BYTES = 1 << 18
"""Up to this size, the slowest known body takes about 0.1 s: it has floats that must be encoded again."""
MAX_LIGHT_BYTES = 4 << 20
"""Up to this size, a body takes about as long, or raises SlowBodyError."""


class BodyAnalysis(Struct, frozen=True):
    """What the relay needs of a request's body. The ranks get its first `kept_bytes`, followed by `ending`."""

    demand: Demand
    fingerprint: str
    salt: str
    """The salt of the prefix cache of the client's key, or an empty string."""
    may_repeat: bool
    is_stream: bool
    max_tokens: int | None
    asks_for_usage_field: bool
    kept_bytes: int
    ending: bytes
    takes_ticket: bool
    """Whether `ending` stops within `vllm_xargs`, where each attempt inserts its ticket."""


class BodyAnalyzer:
    """Analyzes the bodies of one process: a light one at once, and any other in a child process."""

    def __init__(self, settings: RelaySettings) -> None:
        self._analyze = partial(
            analyze_body, sends_tickets=settings.sends_tickets, has_router=bool(settings.router_url)
        )
        self._turn = asyncio.Lock()

    async def analyze(self, request: web.Request, body: bytes, access: Access) -> BodyAnalysis:
        """Return the analysis, or raise RelayError."""
        if len(body) <= ALWAYS_LIGHT_BYTES:
            return self._analyze(request, body, access)
        if len(body) <= MAX_LIGHT_BYTES:
            with contextlib.suppress(SlowBodyError):
                return self._analyze(request, body, access, may_be_slow=False)
        # Parsed values take several times the memory of their text, and are outside of `max_bytes`.
        async with self._turn:
            try:
                return await run_in_child(partial(self._analyze, request, body, access))
            except OSError as e:
                raise RelayError(503, "too_many_bytes", f"the relay cannot parse a large request now: {e}") from None


def analyze_body(
    request: web.Request,
    body: bytes,
    access: Access,
    *,
    sends_tickets: bool,
    has_router: bool = True,
    may_be_slow: bool = True,
) -> BodyAnalysis:
    """Return the analysis, or raise RelayError or SlowBodyError. This has no side effects."""
    fields = _parse_fields(request, body, may_be_slow=may_be_slow)
    if marks.has_ticket(fields):
        raise RelayError(400, "reserved_argument", f"{marks.ARGUMENTS}.{marks.TICKET} is reserved; remove it")
    api = marks.find_api(request.path)
    salt = choose_salt(access, fields)
    path = request.rel_url.raw_path
    try:
        demand = read_demand(request.method, path, fields, body, has_router=has_router, salt=salt)
    except RecursionError:
        # The outline builds its items only now, on a deeper stack.
        raise _create_depth_error() from None
    infers = is_inference(request.method, request.path)
    is_background = api == marks.RESPONSES and fields.get("background")
    may_repeat = infers and not (is_background or is_test_request(request))
    is_stream = fields.get("stream") is True
    asks_for_usage_field = has_router and not is_stream
    prepared = _PreparedBody(body, fields, may_be_slow=may_be_slow)
    if salt and fields and infers and demand.may_reach_engine:
        prepared.add_salt(salt)
    if sends_tickets and may_repeat and api:
        # A body that is nested too deeply to be encoded passes unchanged.
        with contextlib.suppress(RecursionError):
            prepared.make_room_for_ticket(asks_for_usage_field=asks_for_usage_field)
    kept_bytes, ending = prepared.find_change()
    return BodyAnalysis(
        demand=demand,
        fingerprint=hashlib.sha256(body).hexdigest()[:32],
        salt=salt,
        may_repeat=may_repeat,
        is_stream=is_stream,
        max_tokens=read_max_tokens(fields),
        asks_for_usage_field=asks_for_usage_field,
        kept_bytes=kept_bytes,
        ending=ending,
        takes_ticket=prepared.takes_ticket,
    )


class _PreparedBody:
    """The body for the ranks. It keeps the client's bytes where it can, because encoding is slow."""

    def __init__(self, body: bytes, fields: dict[str, Any], *, may_be_slow: bool) -> None:
        self._may_be_slow = may_be_slow
        self._original = body
        self._body = body
        self._fields = fields
        self._added_fields = b""
        """The JSON text that replaces the last brace, if any."""
        self.takes_ticket = False
        """Whether `_added_fields` stops within `vllm_xargs`, instead of closing the body."""

    def add_salt(self, salt: str) -> None:
        """Put the salt in place of the client's own. Raises RelayError."""
        has_own = cache_salts.FIELD in self._fields
        self._fields = self._fields | {cache_salts.FIELD: salt}
        body = self._body.strip()
        if _is_plain_object(body) and not has_own:
            self._body = body
            self._added_fields = b"," + format_salt(salt)
            return
        replaced = replace_salt(body, salt) if _is_plain_object(body) else None
        try:
            self._body = replaced or self._encode(self._fields)
        except RecursionError:
            raise _create_depth_error() from None

    def make_room_for_ticket(self, *, asks_for_usage_field: bool) -> None:
        """Make the body a JSON object in UTF-8 whose last field is `vllm_xargs`."""
        arguments = self._fields.get(marks.ARGUMENTS) or {}
        others = {name: value for name, value in self._fields.items() if name != marks.ARGUMENTS}
        if not (others and isinstance(arguments, dict)):
            return
        body = self._body.strip()
        added_fields = self._added_fields
        if marks.ARGUMENTS in self._fields or not _is_plain_object(body):
            body = self._encode(others)
            added_fields = b""
        own_arguments = self._encode(arguments)[1:-1] + b"," if arguments else b""
        if asks_for_usage_field:
            own_arguments += b'"%s":1,' % marks.USAGE_FIELD.encode()
        self._body = body
        self._added_fields = b'%s,"%s":{%s' % (added_fields, marks.ARGUMENTS.encode(), own_arguments)
        self.takes_ticket = True

    def _encode(self, fields: dict[str, Any]) -> bytes:
        if not self._may_be_slow:
            raise SlowBodyError
        return encode_body(fields)

    def find_change(self) -> tuple[int, bytes]:
        """Return how many of the client's bytes are kept, and the bytes that follow them."""
        end = len(self._body) - len(b"}") if self._added_fields else len(self._body)
        ending = self._added_fields + b"}" if self._added_fields and not self.takes_ticket else self._added_fields
        if self._body is self._original:
            return end, ending
        before_last_brace = memoryview(self._original)[: max(0, self._original.rfind(b"}"))]
        kept = len(before_last_brace) if self._body.startswith(before_last_brace, 0, end) else 0
        return kept, b"".join((memoryview(self._body)[kept:end], ending))


def _is_plain_object(body: bytes) -> bool:
    """Return whether a JSON object has neither a BOM nor another encoding than UTF-8, nor spaces around it."""
    return body.startswith(b"{") and body.endswith(b"}")


def _parse_fields(request: web.Request, body: bytes, *, may_be_slow: bool) -> dict[str, Any]:
    """Return the fields of a JSON object, and none for any other body. Raises RelayError if JSON is required."""
    try:
        fields = parse_body(body, may_be_slow=may_be_slow)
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


def _create_depth_error() -> RelayError:
    return RelayError(400, "invalid_json", "the request body is nested too deeply")


def _needs_json(request: web.Request) -> bool:
    if not is_inference(request.method, request.path):
        return False
    return request.content_type == "application/json" or request.path.endswith(marks.APIS)

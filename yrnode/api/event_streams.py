"""Server-sent events: `/events`, and `/stream` for the web page, which adds the status and the cache hit rates.

Streams have no queues. Events are read from the event log, and of all other messages only the newest is sent. A
client that does not read is disconnected. Its browser reconnects with the number of the last event that it has.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from functools import lru_cache
from typing import Any

from aiohttp import web

from yrnode.api.client_addresses import hide_client_addresses
from yrnode.model.event import Event
from yrnode.model.message import Language, localize
from yrnode.telemetry.events import EventLog

MAX_STREAMS = 64
"""Open streams, and requests that wait for an event. Each needs a connection and a task."""
MAX_STREAMS_PER_CLIENT = 16
"""The limit keeps one client from blocking the page for all others."""

HEARTBEAT_S = 15.0
SEND_TIMEOUT_S = 30.0
RESEND_PERIOD_S = 5.0
"""A message whose content has not changed is still sent this often, because the ages in it have."""

_CHANGING_KEYS = frozenset(
    ("at", "since", "age_s", "duration_s", "remaining_s", "elapsed_s", "clock_offset_s", "postponed_since")
) | {"absent_since", "began_at", "headline", "cards"}
"""Keys of the status that change although nothing has happened. The cards only repeat other keys."""

STREAMS = web.AppKey("streams", dict[Any, str])
"""The client of each stream, by task."""


class SharedMessage:
    """One kind of message, which is built at most once per `period_s` for all streams together."""

    def __init__(self, name: str, period_s: float, build: Callable[[], object]) -> None:
        self._name = name
        self._period_s = period_s
        self._build = build
        self._built_at = float("-inf")
        self._changed_at = float("-inf")
        self._content: Any = None
        self._number = 0
        self._data = b""

    def get_latest(self) -> tuple[int, bytes]:
        """Return the message and its number, which increases if the message should be sent again."""
        now = time.monotonic()
        if now - self._built_at >= self._period_s:
            self._built_at = now
            message = self._build()
            content = _remove_changing_keys(message)
            if content != self._content or now - self._changed_at >= RESEND_PERIOD_S:
                self._content = content
                self._changed_at = now
                self._number += 1
                self._data = f"event: {self._name}\ndata: {json.dumps(message)}\n\n".encode()
        return self._number, self._data


async def stream_events(
    request: web.Request,
    events: EventLog,
    since: int | None,
    shared: Sequence[SharedMessage] = (),
    language: Language = "en",
) -> web.StreamResponse:
    """Send events after number `since`, and new versions of the shared messages, until the client disconnects."""
    if request.method != "GET":
        raise web.HTTPMethodNotAllowed(request.method, ["GET"])
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"})
    response.force_close()
    sent = [0] * len(shared)
    with _count_stream(request):
        try:
            await response.prepare(request)
            sent_at = time.monotonic()
            async with aclosing(events.subscribe(since)) as feed:
                async for event in feed:
                    if _is_disconnected(request):
                        break
                    latest = [message.get_latest() for message in shared]
                    data = b"".join(text for (number, text), last in zip(latest, sent, strict=True) if number != last)
                    sent = [number for number, _ in latest]
                    data += b"" if event is None else _encode_event(event, language)
                    if not data and time.monotonic() - sent_at >= HEARTBEAT_S:
                        data = b": heartbeat\n\n"
                    if data:
                        sent_at = time.monotonic()
                        await asyncio.wait_for(response.write(hide_client_addresses(request, data)), SEND_TIMEOUT_S)
        except asyncio.TimeoutError:
            if request.transport is not None:
                request.transport.abort()
        except ConnectionError:
            pass
    return response


async def wait_for_event(request: web.Request, events: EventLog, since: int, timeout_s: float) -> None:
    """Return when there is an event after number `since`, on timeout, or when the client has disconnected."""
    deadline = time.monotonic() + timeout_s
    with _count_stream(request):
        async with aclosing(events.subscribe(since)) as feed:
            async for event in feed:
                if event is not None or time.monotonic() >= deadline or _is_disconnected(request):
                    return


async def close_streams(app: web.Application) -> None:
    for task in list(app[STREAMS].keys()):
        task.cancel()


@contextmanager
def _count_stream(request: web.Request) -> Iterator[None]:
    """Count a stream while it is open. Respond with 503 if there are too many, or too many of this client."""
    streams = request.app[STREAMS]
    client = _get_client(request)
    error = f"{len(streams)} event streams are open" if len(streams) >= MAX_STREAMS else ""
    if client and list(streams.values()).count(client) >= MAX_STREAMS_PER_CLIENT:
        error = f"{MAX_STREAMS_PER_CLIENT} event streams are open from {client}"
    if error:
        raise web.HTTPServiceUnavailable(text=f"{error}; close one, or retry later", headers={"Retry-After": "5"})
    task = asyncio.current_task()
    streams[task] = client
    try:
        yield
    finally:
        streams.pop(task, None)


def _get_client(request: web.Request) -> str:
    """Return the address that the limit applies to. Empty on the control socket, which only the operator can use."""
    peer = request.transport and request.transport.get_extra_info("peername")
    if not peer:
        return ""
    address = ipaddress.ip_address(peer[0].partition("%")[0])
    address = getattr(address, "ipv4_mapped", None) or address
    if address.is_loopback:
        # A local user can use every address of 127.0.0.0/8.
        return "this host"
    # A host usually has a whole /64 network of IPv6 addresses.
    return str(address if address.version == 4 else ipaddress.ip_network((address, 64), strict=False))


@lru_cache(maxsize=64)
def _encode_event(event: Event, language: Language) -> bytes:
    """Encode an event for a stream. The result is cached, because all streams send the same events."""
    return f"id: {event.seq}\ndata: {json.dumps(localize(event.to_dict(), language))}\n\n".encode()


def _is_disconnected(request: web.Request) -> bool:
    # aiohttp does not cancel the handler of a client that has disconnected.
    return request.transport is None or request.transport.is_closing()


def _remove_changing_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _remove_changing_keys(item) for key, item in value.items() if key not in _CHANGING_KEYS}
    return [_remove_changing_keys(item) for item in value] if isinstance(value, list) else value

"""Send requests to one etcd cluster: choose the endpoint, keep to the timeout, log in and classify errors.

`http_transport.py` and `etcd3_client.py` add how one request goes to one endpoint.
"""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from yrnode.model.message import Message
from yrnode.store import wire
from yrnode.store.credentials import NO_CREDENTIALS, Credentials
from yrnode.store.errors import (
    HistoryCompacted,
    LeaseExpired,
    StoreClosed,
    StoreOverloaded,
    StoreRejected,
    StoreUnavailable,
)
from yrnode.store.operations import KeyEvent
from yrnode.store.wire import Json, Request, WatchRequest
from yrnode.util.timing import run_with_timeout

T = TypeVar("T")

MAX_MESSAGE_BYTES = 64 * 1024**2
"""The size limit of a response, and of one message of a watch. etcd may put many values of up to 1.5 MiB into one
message."""

_REJECTION_CODES = frozenset((3, 5, 7, 8, 11, 16))
"""gRPC codes of requests that fail again: invalid argument, not found, permission denied, resource exhausted (no
space, too large), out of range, unauthenticated."""
_NOT_FOUND = 5
_FAILED_PRECONDITION = 9
_OUT_OF_RANGE = 11
_DATA_LOSS = 15
_UNAUTHENTICATED = 16
_log = logging.getLogger(__name__)


class EtcdTransport(ABC):
    """Sends requests to the endpoints of one etcd cluster. Raises only StoreErrors.

    `endpoints`: URLs of the members' client ports. `timeout_s` limits a call at all endpoints together.
    """

    def __init__(
        self, endpoints: Sequence[str], timeout_s: float = 2.0, credentials: Credentials = NO_CREDENTIALS
    ) -> None:
        if not endpoints:
            raise ValueError("at least one etcd endpoint is needed")
        for endpoint in endpoints:
            if not endpoint.startswith(("http://", "https://")):
                raise ValueError(f"etcd endpoint {endpoint!r} must begin with http:// or https://")
        self.timeout_s = timeout_s
        self._endpoints = deque(endpoint.rstrip("/") for endpoint in endpoints)
        self._credentials = credentials
        self._token = ""
        self._login_lock = asyncio.Lock()
        self._auth_disabled_logged = False
        self._closed = self.suspended = False

    async def call(self, request: Request[T], *, idempotent: bool = False, timeout_s: float | None = None) -> T:
        """Send a request. `timeout_s` limits the attempts at all endpoints together.

        After a failure the next endpoint is tried only if the request is idempotent or was certainly not sent.
        """
        deadline = time.monotonic() + (self.timeout_s if timeout_s is None else timeout_s)
        # Only one login is in progress at a time, so it must not wait for a dead member.
        if idempotent and len(self._endpoints) > 1 and (self._token or not self._credentials.user):
            return await self._call_overlapping(request, deadline)
        for untried in range(len(self._endpoints), 0, -1):
            endpoint = self._endpoints[0]
            share_s = (deadline - time.monotonic()) / untried
            until = time.monotonic() + share_s if idempotent else deadline
            try:
                return await self._call(endpoint, request, until, connect_s=share_s)
            except StoreUnavailable as error:
                self._avoid_endpoint(endpoint)
                may_repeat = idempotent or error.was_not_sent
                if not may_repeat or untried == 1 or time.monotonic() >= deadline:
                    raise
        raise AssertionError("unreachable: the last endpoint's error is raised")

    async def _call_overlapping(self, request: Request[T], deadline: float) -> T:
        """Add the next endpoint when one fails or has had its share of the time, and prefer the first that answers.

        The earlier attempts continue. Otherwise a slow member would be given up for a dead one.
        """
        untried = deque(self._endpoints)
        attempts: dict[asyncio.Task[T], str] = {}
        try:
            while True:
                share_s = (deadline - time.monotonic()) / len(untried) if len(untried) > 1 else None
                if untried:
                    endpoint = untried.popleft()
                    attempts[asyncio.ensure_future(self._call(endpoint, request, deadline))] = endpoint
                done, _ = await asyncio.wait(attempts, timeout=share_s, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    endpoint = attempts.pop(attempt)
                    if not isinstance(attempt.exception(), StoreUnavailable):
                        self._prefer_endpoint(endpoint)
                        return attempt.result()
                    if not attempts and (not untried or time.monotonic() >= deadline):
                        return attempt.result()
        finally:
            for attempt in attempts:
                if not attempt.cancel() and not attempt.cancelled():
                    # asyncio would log an error that nothing has read.
                    attempt.exception()

    def _prefer_endpoint(self, endpoint: str) -> None:
        if endpoint in self._endpoints:
            self._endpoints.rotate(-self._endpoints.index(endpoint))

    async def call_endpoint(self, endpoint: str, request: Request[T], *, timeout_s: float | None = None) -> T:
        """Send a request to this endpoint only."""
        return await self._call(endpoint, request, time.monotonic() + (timeout_s or self.timeout_s))

    async def open_watch(self, request: WatchRequest) -> WatchStream:
        """Open a watch at the preferred endpoint, and wait until etcd has confirmed it."""
        endpoint = self._endpoints[0]
        deadline = time.monotonic() + self.timeout_s
        try:
            token = await self._get_token(endpoint, deadline)
            stream = await self._limit_time(endpoint, request, self._open(endpoint, request, token), deadline)
        except StoreUnavailable:
            self._avoid_endpoint(endpoint)
            raise
        try:
            await self._limit_time(endpoint, request, stream.wait_until_created(), time.monotonic() + self.timeout_s)
        except BaseException:
            self._avoid_endpoint(endpoint)
            stream.close()
            raise
        return stream

    def check_open(self, endpoint: str, path: str) -> None:
        """Raise StoreClosed if this client was closed, and StoreUnavailable while it is suspended."""
        if self._closed:
            raise StoreClosed(format_error(endpoint, path, "this client is closed"), was_not_sent=True)
        if self.suspended:
            raise StoreUnavailable(format_error(endpoint, path, "this client is suspended"), was_not_sent=True)

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        """Use these from now on. The preferred one remains so, if it is among them."""
        urls = [endpoint.rstrip("/") for endpoint in endpoints]
        if set(urls) != set(self._endpoints):
            self._endpoints = deque(sorted(urls, key=lambda url: url != self._endpoints[0]))

    def _avoid_endpoint(self, endpoint: str) -> None:
        """Prefer another endpoint from now on, if there is one."""
        if endpoint == self._endpoints[0]:
            self._endpoints.rotate(-1)

    def has_endpoint(self, endpoint: str) -> bool:
        return endpoint in self._endpoints

    @abstractmethod
    async def close(self) -> None:
        """Close all connections. Further calls raise StoreClosed."""

    @abstractmethod
    async def _send(self, endpoint: str, request: Request[T], token: str, connect_s: float | None) -> Json:
        """Send a request to one endpoint and return the response. `connect_s` limits the time of a new connection."""

    @abstractmethod
    async def _open(self, endpoint: str, request: WatchRequest, token: str) -> WatchStream:
        """Open a watch at one endpoint."""

    async def _call(self, endpoint: str, request: Request[T], deadline: float, connect_s: float | None = None) -> T:
        for may_repeat in (True, False):
            token = await self._get_token(endpoint, deadline)
            try:
                sending = self._send(endpoint, request, token, connect_s)
                return _parse_response(
                    endpoint, request, await self._limit_time(endpoint, request, sending, deadline)
                )
            except StoreRejected as error:
                if not (may_repeat and self._credentials.user and _is_login_required(error)):
                    raise
                # The request was not applied, so it can be repeated with a new token.
                if self._token == token:
                    self._token = ""
        raise AssertionError("unreachable: the second error is raised")

    async def _limit_time(self, endpoint: str, request: Request[Any], work: Awaitable[T], deadline: float) -> T:
        """Return the result of `work`, a part of this request. Raises StoreUnavailable at the deadline."""
        try:
            return await run_with_timeout(work, deadline - time.monotonic())
        except asyncio.TimeoutError:
            text = Message("no response in time", "响应超时")
            raise StoreUnavailable(format_error(endpoint, request.path, text)) from None

    async def _get_token(self, endpoint: str, deadline: float) -> str:
        if self._credentials.user and not self._token:
            request = wire.log_in(self._credentials.user, self._credentials.password)
            try:
                await self._limit_time(endpoint, request, self._log_in(endpoint, request), deadline)
            except StoreUnavailable as error:
                # The caller's request was not sent, whatever happened to the login.
                raise type(error)(str(error), was_not_sent=True) from error
        return self._token

    async def _log_in(self, endpoint: str, request: Request[str]) -> None:
        async with self._login_lock:
            if self._token:
                return
            try:
                self._token = _parse_response(endpoint, request, await self._send(endpoint, request, "", None))
            except StoreUnavailable as error:
                # Users are created before authentication is enabled, and that needs a running etcd.
                if error.code != _FAILED_PRECONDITION or "authentication is not enabled" not in str(error):
                    raise
                if not self._auth_disabled_logged:
                    self._auth_disabled_logged = True
                    text = "etcd %s checks no passwords: auth is not enabled; run: yrnode etcdctl auth enable"
                    _log.warning(text, endpoint)


@dataclass
class WatchStream(ABC):
    """One watch connection. It raises a StoreError when it breaks."""

    transport: EtcdTransport
    endpoint: str
    request: WatchRequest

    async def wait_until_created(self) -> None:
        """Wait for etcd's first message, which confirms the watch and has no events."""
        if not (await self._read_message()).get("created"):
            raise StoreUnavailable(self._format_error("does not begin with 'created'"))

    async def next(self) -> tuple[KeyEvent, ...]:
        """Wait for the events of the next store versions, never a part of one. Raises HistoryCompacted or another
        StoreError."""
        events: list[KeyEvent] = []
        # Messages that have already arrived become one batch: hundreds of nodes may publish at the same time.
        while not events or self._has_message():
            events += _parse_response(self.endpoint, self.request, await self._read_message())
        return tuple(events)

    async def probe(self, prefix: str) -> wire.Fingerprint:
        """Read the prefix at the endpoint of this connection."""
        return await self._call(wire.fingerprint(prefix))

    async def read_store_version(self, prefix: str) -> int:
        """Read the store version there. Unlike `probe`, this costs etcd the same for any number of keys."""
        return await self._call(wire.read_store_version(prefix))

    async def _call(self, request: wire.Request[T]) -> T:
        if not self.transport.has_endpoint(self.endpoint):
            raise StoreUnavailable(self._format_error("it is no longer an endpoint"))
        return await self.transport.call_endpoint(self.endpoint, request)

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    async def _receive(self) -> Json:
        """Return the next message in the gateway's JSON. Raises StoreUnavailable when the watch ends."""

    def _has_message(self) -> bool:
        """Return whether `_receive` would return without waiting."""
        return False

    async def _read_message(self) -> Json:
        message = await self._receive()
        if "compact_revision" in message:
            raise HistoryCompacted(self._format_error(f"compacted at {message['compact_revision']}"))
        if message.get("canceled"):
            reason = message.get("cancel_reason", "no reason given")
            raise StoreUnavailable(self._format_error(f"cancelled: {reason}"))
        return message

    def _format_error(self, text: str) -> str:
        return format_error(self.endpoint, self.request.path, text)


def _parse_response(endpoint: str, request: Request[T], response: Json) -> T:
    """Parse a response. Raises StoreUnavailable if it is not from etcd."""
    try:
        return request.parse(response)
    except wire.MALFORMED as error:
        message = format_error(endpoint, request.path, f"not an etcd response: {error!r}")
        raise StoreUnavailable(message) from error


def is_rejection(code: int, text: str, http_status: int = 200) -> bool:
    """Return whether an error of etcd means that a retry fails too."""
    # If its data is corrupt, etcd rejects every request, but with no code or status of a rejection.
    is_corrupt = code == _DATA_LOSS and "corrupt cluster" in text
    return is_corrupt or (code in _REJECTION_CODES and http_status < 500)


def create_rejection(endpoint: str, path: str, code: int, text: str) -> StoreRejected | StoreUnavailable:
    """Create the error for a rejected request."""
    kind: type[StoreRejected | StoreUnavailable] = StoreRejected
    if "too many requests" in text:
        kind = StoreOverloaded
    elif code == _OUT_OF_RANGE and "revision" in text:
        kind = HistoryCompacted
    elif code == _NOT_FOUND and "lease" in text:
        kind = LeaseExpired
    return kind(format_error(endpoint, path, text), code=code)


def format_error(endpoint: str, path: str, text: str) -> str:
    """Format the message of an error as one line."""
    line = text if isinstance(text, Message) else " ".join(text.split())
    return Message("etcd {} {}: {}", "etcd {} {}：{}", endpoint, path, line)


def _is_login_required(error: StoreRejected) -> bool:
    """Return whether the token has expired, or authentication was enabled after the last login."""
    texts = ("revision of auth store is old", "user name is empty")
    return error.code == _UNAUTHENTICATED or any(text in str(error) for text in texts)

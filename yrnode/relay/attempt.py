"""Run one attempt: send a request, forward what is safe to forward to the client, and classify any failure."""

from __future__ import annotations

import asyncio
import math
import time
import weakref
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus

import aiohttp
from aiohttp import web

from yrnode.injected.middleware import marks
from yrnode.injected.middleware.handoffs import INTERRUPTION_HEADER
from yrnode.relay.backoff import parse_retry_after
from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.errors import InvalidRequestError, RelayError, refuse_context_error
from yrnode.relay.event_stream import EventStreamReader
from yrnode.relay.headers import copy_headers
from yrnode.relay.protocol.error_kinds import ABORTED, classify_rejection
from yrnode.relay.protocol.messages import RemovedBackend
from yrnode.relay.protocol.outcome import (
    COMPARED_STATUSES,
    ERRORS,
    AttemptOutcome,
    classify_error,
    classify_interruption,
    is_generation_error,
    is_retriable,
)
from yrnode.relay.rank_answers import list_possible_ranks
from yrnode.relay.rank_choice import Target
from yrnode.relay.request_trace import classify_status
from yrnode.relay.response_tokens import remove_counts_field
from yrnode.relay.silence_watch import CHECK_PERIOD_S, SilenceWatch
from yrnode.relay.stages import require_carried_path
from yrnode.relay.state_updates import SILENT_CAUSES
from yrnode.relay.unacknowledged import UnacknowledgedError
from yrnode.relay.upstream import CONNECT_ERRORS, TRANSFER_ERRORS, Upstream

MAX_HELD_BYTES = 16 << 20
"""The most of a response that the relay buffers. A longer one is forwarded early, and cannot be retried."""
IDLE_CHECKS = 10
"""The minimum number of checks of a stream within its idle timeout. A timer for each event would cost too much."""


@dataclass(frozen=True)
class RankRejection:
    """A 4xx response with which a rank or the router has rejected a request."""

    target: Target
    response: web.Response
    kind: str
    """The kind of the error, from `classify_rejection`."""
    code: str = ""
    """The relay's error code, if the relay has built this response from another form of the rank's error."""


class RelayAttempt:
    """One attempt to send a request to one target.

    `on_progress` is called when the attempt shows that the request does not crash the engine. `was_moved_for_hang`:
    an earlier attempt has ended with a hang before its first token.
    """

    def __init__(
        self,
        context: RelayContext,
        client: RelayClient,
        target: Target | None,
        on_progress: Callable[[], None],
        *,
        was_moved_for_hang: bool = False,
    ) -> None:
        self.was_moved_for_hang = was_moved_for_hang
        self.began_at = time.monotonic()
        self.state = context.updates.state
        """The cluster state at the beginning of the attempt."""
        # A reference cycle would keep the request's body in memory until the next garbage collection.
        this = weakref.proxy(self)
        self.stream = EventStreamReader(client, partial(RelayAttempt._record_progress, this))
        self.error: web.Response | None = None
        self.rejection: RankRejection | None = None
        self._context = context
        self._client = client
        self._on_progress = on_progress
        self.is_replay = client.writes > 0
        self._upstream = Upstream(context, client, target) if target else None

    @property
    def target(self) -> Target | None:
        return self._upstream.target if self._upstream else None

    @property
    def is_direct(self) -> bool:
        """Whether the relay has chosen the rank itself."""
        return self.target is not None and bool(self.target.group)

    @property
    def group(self) -> str:
        """The group that has the request. Behind a router it is empty until the marks of a stream name it."""
        return self.target.group if self.target and self.is_direct else self.stream.group

    @property
    def possible_ranks(self) -> list[str]:
        if self.target is None:
            return []
        return list_possible_ranks(self.target, self.stream.group, self.state, self._client.demand.model)

    @property
    def needs_transfer(self) -> bool:
        """Whether the rank that has the request fetches its blocks from prefill. A router hides the stage."""
        if self.target and self.is_direct:
            return self.target.prefill is not None
        return self._context.balancer.table.has_prefill

    @property
    def has_generation_error(self) -> bool:
        """Whether a working engine has ended the request with an error."""
        body = None if self.error is None else self.error.body
        return self.stream.has_generation_error or (isinstance(body, bytes) and is_generation_error(body))

    @property
    def retry_after_s(self) -> float:
        return 0.0 if self.error is None else parse_retry_after(self.error.headers.get("Retry-After", ""))

    async def run(self) -> web.StreamResponse | AttemptOutcome:
        """Return the complete response for the client, or how the attempt has failed."""
        upstream = self._upstream
        if upstream is None:
            return AttemptOutcome.UNAVAILABLE
        exchange = asyncio.create_task(self._exchange(upstream))

        def leave_group(removal: RemovedBackend) -> None:
            if not upstream.leave_unused_decode(removal["group"]) and self._should_leave(removal):
                exchange.cancel()

        self._context.updates.on_silence.add(leave_group)
        try:
            with upstream.track():
                result = await self._await_exchange(exchange, upstream)
        except RelayError as e:
            upstream.record.outcome = classify_status(e.status)
            upstream.record.status = e.status
            raise
        finally:
            exchange.cancel()
            self._context.updates.on_silence.remove(leave_group)
            upstream.record.events = self.stream.events
            upstream.record_group(upstream.record.group or self.stream.group)
        if isinstance(result, AttemptOutcome):
            result = self._refine(result)
            upstream.record.outcome = result.name.lower()
            if self.has_generation_error:
                upstream.record.error = ABORTED
        else:
            upstream.record.status = self.stream.passed_status or upstream.record.status
            upstream.record.outcome = classify_status(upstream.record.status)
        return result

    def _should_leave(self, removal: RemovedBackend) -> bool:
        """Return whether to end the attempt because of a removed group whose connections stay open."""
        if not self._client.can_continue:
            # A group that hangs may still finish what no other one can.
            return removal["group"] == self.group and removal["cause"] == "lost"
        if removal["cause"] == "hung" and self.was_moved_for_hang and not self.stream.events:
            # The request may stall every rank that gets it. This one either finishes it or is restarted.
            return False
        if self.group:
            return removal["group"] == self.group
        return removal["cause"] in SILENT_CAUSES

    async def _await_exchange(
        self, exchange: asyncio.Task[web.StreamResponse | AttemptOutcome], upstream: Upstream
    ) -> web.StreamResponse | AttemptOutcome:
        """Wait for the result of the task that sends the request, or until its stream has been silent for too long.

        A stream needs this idle timeout, because the relay's keep-alive comments defeat that of the client.
        """
        max_wait = self._context.settings.max_wait
        period_s = min(CHECK_PERIOD_S, max_wait / IDLE_CHECKS)
        with closing(SilenceWatch(self._client, upstream.chosen.url, upstream.stream_id, period_s)) as silence:
            while True:
                await asyncio.wait([exchange], timeout=period_s if self._client.is_stream else None)
                if exchange.done():
                    return AttemptOutcome.RESET if exchange.cancelled() else exchange.result()
                silence.check()
                if silence.has_lost_events:
                    return AttemptOutcome.UNDELIVERED
                if silence.lasted_s > max_wait - period_s / 2:
                    return AttemptOutcome.IDLE_TIMEOUT

    async def _exchange(self, upstream: Upstream) -> web.StreamResponse | AttemptOutcome:
        try:
            async with upstream.open("accept-encoding") as response:
                upstream.record.status = response.status
                if self.stream.accepts(response):
                    return await self._read_stream(response)
                return await self._read_answer(response)
        except InvalidRequestError as e:
            return self._record_rejection(upstream, e.create_response(self._client.request.path), e.code)
        except UnacknowledgedError:
            upstream.record_failed_stage()
            return AttemptOutcome.UNACKNOWLEDGED
        except CONNECT_ERRORS:
            return AttemptOutcome.UNAVAILABLE
        except TRANSFER_ERRORS:
            return AttemptOutcome.RESET

    async def _read_stream(self, upstream: aiohttp.ClientResponse) -> web.StreamResponse | AttemptOutcome:
        if await self.stream.copy(upstream):
            self._record_progress()
            return self._client.response
        if self.stream.interruption:
            return classify_interruption(self.stream.interruption)
        if self.stream.is_replay_ignored or self.stream.refusal:
            return AttemptOutcome.REPLAY_REJECTED
        if self.stream.error is not None:
            return self._record_error(self.stream.error)
        return AttemptOutcome.RANK_ERROR if self.stream.has_generation_error else AttemptOutcome.RESET

    async def _read_answer(self, upstream: aiohttp.ClientResponse) -> web.StreamResponse | AttemptOutcome:
        client = self._client
        status = upstream.status
        if INTERRUPTION_HEADER in upstream.headers:
            return classify_interruption(upstream.headers[INTERRUPTION_HEADER])
        if status == HTTPStatus.UNAUTHORIZED and self._is_key_changing:
            return AttemptOutcome.UNAVAILABLE
        if self.is_replay and not is_retriable(status):
            return AttemptOutcome.REPLAY_REJECTED
        if self._upstream and self._context.continue_search(client, self._upstream.chosen, status):
            return AttemptOutcome.NOT_STORED
        if status == HTTPStatus.NOT_FOUND and not (self.is_direct or self._context.balancer.table.has_custom_router):
            require_carried_path(self._context.balancer.table, client.demand)
        body = self._take_counts(upstream, await self._hold_body(upstream))
        answer = web.Response(status=status, headers=copy_headers(upstream.headers), body=body)
        if is_retriable(status):
            if not self.is_replay:
                refuse_context_error(body)
            return self._record_error(answer)
        # In a comparison, no other client error may replace the first one.
        is_rejection = status in COMPARED_STATUSES or (client.demand.rejected_by and status >= HTTPStatus.BAD_REQUEST)
        if is_rejection and self._upstream:
            return self._record_rejection(self._upstream, answer)
        if status == HTTPStatus.OK:
            if not body and not client.writes:
                # The sample proxies answer so when a rank fails.
                return AttemptOutcome.RANK_ERROR if self.is_direct else AttemptOutcome.ROUTER_ERROR
            self._record_progress()
            client.trace.record_output(body)
        return client.response if client.writes else await client.end_with(answer)

    async def _hold_body(self, upstream: aiohttp.ClientResponse) -> bytes:
        """Read and return the response body. A success that is streamed or very long is forwarded at once instead."""
        client = self._client
        body = bytearray()
        async for data in upstream.content.iter_any():
            body += data
            if upstream.status == HTTPStatus.OK and (client.writes or client.is_stream or len(body) > MAX_HELD_BYTES):
                client.take_headers(upstream.status, upstream.headers)
                await client.write(bytes(body))
                body.clear()
        return bytes(body)

    def _take_counts(self, upstream: aiohttp.ClientResponse, body: bytes) -> bytes:
        """Record the tokens that the rank has reported with a response, and return the body without them."""
        counts = b""
        if self._client.asks_for_usage_field:
            body, counts = remove_counts_field(body)
        if counts := counts or upstream.headers.get(marks.USAGE_HEADER, "").encode(errors="replace"):
            self._client.trace.record_rank_counts(counts)
        return body

    def _record_progress(self) -> None:
        if self._client.demand.may_reach_engine:
            self._context.answers.record_answer(self.possible_ranks, self.began_at)
        if self._upstream:
            self._context.balancer.record_prompt(self._client.demand, self._upstream.chosen)
        self._on_progress()

    def _record_error(self, error: web.Response) -> AttemptOutcome:
        self.error = error
        body = error.body if isinstance(error.body, bytes) else b""
        return classify_error(error.status, body, is_direct=self.is_direct)

    def _record_rejection(self, upstream: Upstream, response: web.Response, code: str = "") -> AttemptOutcome:
        body = response.body if isinstance(response.body, bytes) else b""
        self.rejection = RankRejection(upstream.target, response, classify_rejection(body), code)
        upstream.record_rejection(response.status, self.rejection.kind)
        return AttemptOutcome.REJECTED

    def _refine(self, outcome: AttemptOutcome) -> AttemptOutcome:
        """Recognize the failures that a router reports like any other: its own timeout, and a rejected key."""
        if self.is_direct or outcome not in (*ERRORS, AttemptOutcome.RESET):
            return outcome
        timeout_s = self._context.updates.router_timeout_s or math.inf
        keeps_its_tokens = self.stream.events > 0 and self._client.can_continue
        if time.monotonic() - self.began_at >= timeout_s and not keeps_its_tokens:
            return AttemptOutcome.ROUTER_TIMEOUT
        if outcome is not AttemptOutcome.RANK_ERROR and not self.group and self._is_key_changing:
            return AttemptOutcome.UNAVAILABLE
        return outcome

    @property
    def _is_key_changing(self) -> bool:
        group = self._upstream.chosen.group if self._upstream and self.is_direct else self.group
        return self._client.access.is_key_changing(group, self._client.demand.model)

"""Send a client's request upstream: to the router, to a rank, or to a pair of prefill and decode ranks."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager

import aiohttp
from yarl import URL

from yrnode.injected.middleware import cache_salts, handoffs, marks, sent_streams
from yrnode.injected.middleware.stalls import NAME_HEADER
from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.headers import build_request_headers
from yrnode.relay.prompt_work import RankInflows
from yrnode.relay.protocol.handoff import HandoffCall, StageRank, StageUnavailable
from yrnode.relay.protocol.request_record import SENT, AttemptRecord
from yrnode.relay.rank_choice import Target
from yrnode.relay.shared_loads import CountedLoad

CONNECT_ERRORS = (aiohttp.ClientConnectorError, aiohttp.ServerTimeoutError, StageUnavailable)
"""The errors after which the target has not received the request. The session's only timeout is to connect."""
TRANSFER_ERRORS = (aiohttp.ClientError, ConnectionError)
_OWN_HEADERS = (
    *handoffs.REQUEST_HEADERS,
    *(NAME_HEADER, sent_streams.ID_HEADER, cache_salts.OWNER_HEADER, cache_salts.SALT_HEADER),
)


class Upstream:
    """The upstream side of one attempt: its connections, and its entry in the request's record."""

    def __init__(self, context: RelayContext, client: RelayClient, chosen: Target) -> None:
        self.chosen = chosen
        self.record = AttemptRecord(rank=chosen.name, prefill=chosen.prefill.name if chosen.prefill else "")
        self.stream_id = secrets.token_hex(16) if client.is_stream and client.may_repeat and chosen.group else ""
        """The ID with which the rank can be queried for the stream's progress, or an empty string."""
        self._context = context
        self._client = client
        self._call: HandoffCall | None = None
        self._prefill_load: CountedLoad | None = None
        self._began_at = time.monotonic()
        self._versions = context.balancer.table.versions
        if chosen.prefill and (version := self._versions.get(chosen.prefill.group)):
            self.record.prefill_revision = version["revision"]

    @property
    def target(self) -> Target:
        """The target that has the request now, which is the prefill rank during that stage.

        A failure is attributed to it.
        """
        if self.chosen.prefill and self._call and self._call.stage is handoffs.HandoffStage.PREFILL:
            return self.chosen.prefill
        return self.chosen

    @contextmanager
    def track(self) -> Iterator[None]:
        """Add the attempt to the request's record, and count the load of its prefill rank."""
        balancer = self._context.balancer
        self.record_group(self.chosen.group)
        own_load = self._client.demand.measure_load(self.chosen)
        self.record.load = max(0, balancer.loads.read([self.chosen])[self.chosen] - own_load)
        self.record.capacity = self.chosen.capacity if self.chosen.group else 0
        inflows = self._record_prompt()
        self._client.trace.begin_attempt(self.record)
        try:
            if self.chosen.prefill:
                self._prefill_load = balancer.count_load(self.chosen.prefill, self._client.demand.size)
            yield
        finally:
            self._release_prefill()
            self._client.trace.end_attempt()
            inflows.record_rates(self._add_body(), self.record)

    def _record_prompt(self) -> RankInflows:
        """Record how much of the prompt its rank has probably cached, and count the rest as the rank's work."""
        demand = self._client.demand
        work = self._context.balancer.prompt_work
        rank = self.chosen.prefill or self.chosen
        conversation = work.number_conversation(demand.conversation)
        self._client.trace.record.conversation = conversation
        version = self._versions.get(rank.group)
        generation = version["generation"] if version else 0
        if demand.opening:
            self.record.repeats_opening = work.record_opening(demand.opening, demand.model, rank.url, generation)
        previous = work.record_turn(conversation, rank.url, generation, demand.size)
        # A shorter body has another history, and prompts without turns may share only their beginning.
        if demand.is_later_turn and previous <= demand.size:
            self.record.cached_size = previous
        return self._add_body(demand.size, self.record.cached_size)

    def _add_body(self, size: int = 0, cached_size: int = 0) -> RankInflows:
        rank = self.chosen.prefill or self.chosen
        return self._context.balancer.prompt_work.add_body(rank.url, time.monotonic(), size, cached_size)

    def record_group(self, group: str) -> None:
        """Record the group that has the request, with its revision and generation at the attempt's beginning."""
        self.record.group = group
        if version := self._versions.get(group):
            self.record.revision = version["revision"]
            self.record.generation = version["generation"]

    def record_rejection(self, status: int, error: str) -> None:
        self.record.status = status
        self.record.error = error
        self.record_failed_stage()

    def record_failed_stage(self) -> None:
        """Name prefill as the attempt's rank if decode has not got the request."""
        if self.target is self.chosen.prefill:
            self.record.rank = self.target.name
            self.record.prefill = self.record.prefill_revision = ""
            self.record_group(self.target.group)

    def open(self, *without_headers: str) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        client = self._client
        chosen = self.chosen
        path = client.request.rel_url.raw_path_qs
        headers = build_request_headers(client.request, *_OWN_HEADERS, *without_headers)
        # Another router may hide why a rank has ended the attempt.
        if client.may_repeat and chosen.group:
            headers.append((NAME_HEADER, f"{client.fingerprint} {client.short_id}"))
        if client.may_repeat:
            headers.append((marks.USAGE_HEADER, "1"))
        if self.stream_id:
            headers.append((sent_streams.ID_HEADER, self.stream_id))
        if client.access.key.cache_id:
            headers.append((cache_salts.OWNER_HEADER, client.access.key.cache_id))
        if client.salt:
            headers.append((cache_salts.SALT_HEADER, client.salt))
        headers = client.access.authorize(headers, chosen.group, client.demand.model)
        body = client.build_body()
        if chosen.prefill is None:
            return self._context.http.request(
                client.request.method,
                URL(chosen.url + path, encoded=True),
                headers=headers,
                data=body if body.size else None,
                allow_redirects=False,
            )
        prefill_headers = client.access.authorize_prefill(headers, chosen.prefill.group, chosen.group)
        prefill = StageRank(chosen.prefill.url, prefill_headers)
        self._call = HandoffCall(self._context.http, prefill, StageRank(chosen.url, headers), path)
        return self._call.open(body, lambda: self._record_handoff(prefill.url))

    def leave_unused_decode(self, removed_group: str) -> bool:
        """End the attempt if its decode rank is removed before it has the request. Return whether it is ended."""
        return removed_group == self.chosen.group and self._call is not None and self._call.give_up_decode()

    def _release_prefill(self) -> None:
        if self._prefill_load:
            self._prefill_load.release()

    def _record_handoff(self, prefill_url: str) -> None:
        self._release_prefill()
        self._client.trace.stage = SENT
        self._context.answers.record_answer([prefill_url], self._began_at)

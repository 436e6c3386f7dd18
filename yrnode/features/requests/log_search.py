"""Search one node's access log, and join the results of several nodes."""

from __future__ import annotations

import heapq
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path

from yrnode.features.requests.request_parser import convert_request, parse_request
from yrnode.model.request_summary import ClientUsage, KeyUsage, LogGap, LoggedRequest, RequestSummary
from yrnode.process import access_log_reader as reader
from yrnode.relay.protocol.request_id import shorten_id
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, rate_failure
from yrnode.relay.protocol.token_usage import TOKEN_KINDS, uses_tokens

MIN_NODE_CLIENTS = 1000
"""A node's summary may list at least this many clients.

The busiest client of the cluster need not be the busiest at any relay.
"""
_TRIMMED_AFTER = 1000
_ARRIVAL = re.compile(rb'\{"id":"[^"\\]*","time":(\d+\.\d+),')
"""Matches the usual beginning of a line. The group is the request's arrival."""


@dataclass(frozen=True)
class UsageQuery:
    """What a node adds to its result for a `RequestQuery`."""

    is_alone: bool = False
    """Whether only the usage is needed, without a search of the log."""
    midnights: tuple[int, ...] = ()
    """The seconds after midnight of UTC at which the days of the report begin, if that is not at a whole hour."""
    database: str = ""
    position: int = 0
    """The caller has the entries of `database` up to this position."""


@dataclass(frozen=True)
class RequestQuery:
    """Which requests to find in an access log.

    `since` and `until` limit their arrival, in seconds since the epoch. `limit` is the length of each list in the
    result. `only_open`: the log is not read.
    """

    limit: int
    id: str = ""
    client: str = ""
    since: float = 0.0
    until: float = math.inf
    key: str = ""
    only_open: bool = False
    usage: UsageQuery | None = None

    def matches(self, request: LoggedRequest) -> bool:
        if not self.since <= request.time <= self.until or self.client not in ("", request.address):
            return False
        if self.key and self.key.casefold() != name_key(request).casefold():
            return False
        # The status and the relay's own log have the short form of an ID.
        return not self.id or self.id in (request.id, shorten_id(request.id), *request.traceparent.split("-")[1:2])


def search_log(directory: Path, node: str, query: RequestQuery) -> RequestSummary:
    """Search this node's access log for the query. Raises OSError if a file cannot be read."""
    builder = _SummaryBuilder(query.limit)
    gaps = []
    needle = choose_needle(query)
    damage = reader.DamageFinder()
    with reader.open_log(directory) as files:
        if (beginning := reader.find_beginning(directory, files)) is not None:
            gaps.append(LogGap(node, 0.0, beginning, "its older lines were rotated out or removed"))
        for block in reader.read_blocks(reversed(files), query.since):
            for missed in reader.list_missed(block):
                reason = f"the log was off, or its disk failed (requests not logged: {missed.requests})"
                gaps.append(LogGap(node, missed.since, missed.until, reason))
            if not query.id or needle in block:
                builder.add_requests(find_requests(block, needle, query, damage))
    gaps += (LogGap(node, *period, "some of its lines are damaged") for period in damage.list_periods())
    builder.add_summary(RequestSummary(gaps=_clip_gaps(gaps, query)))
    summary = builder.build(max_clients=max(query.limit, MIN_NODE_CLIENTS))
    for requests in (summary.latest, summary.slowest, summary.failed):
        requests[:] = [convert_request(request, node) for request in requests]
    return summary


def choose_needle(query: RequestQuery) -> bytes:
    """Return a text that each matching line has. Neither JSON nor the short form of an ID changes it."""
    return max(re.split(r"[^A-Za-z0-9.:-]", query.id or query.client), key=len).encode()


def find_requests(
    block: bytes, needle: bytes, query: RequestQuery, damage: reader.DamageFinder
) -> list[LoggedRequest]:
    """Return the requests that match. A line is not parsed if its beginning shows that it is outside the period.

    Each line is tested, because the log is not sorted: a request is logged at its end, and the clock may jump back.
    """
    found = []
    if is_damaged := reader.is_torn(block):
        block = reader.separate_records(block)
    for line in reader.select_lines(block, needle):
        arrival = _ARRIVAL.match(line)
        if arrival and not query.since <= float(arrival[1]) <= query.until:
            continue
        request = parse_request(line)
        if request is None:
            is_damaged = True
        elif query.matches(request):
            found.append(request)
    damage.add_block(block, may_be_damaged=is_damaged)
    return found


def summarize_open(requests: Sequence[LoggedRequest]) -> RequestSummary:
    """Return a summary that is not trimmed yet, for `join_summaries`."""
    clients = [ClientUsage(each.address, each.key, 0, 0, each.duration_s, each.key_name, 1) for each in requests]
    return RequestSummary(open_count=len(requests), open=list(requests), clients=clients)


def join_summaries(summaries: Iterable[RequestSummary], limit: int, min_clients: int = 0) -> RequestSummary:
    builder = _SummaryBuilder(limit)
    for summary in summaries:
        builder.add_summary(summary)
    return builder.build(max_clients=max(limit, min_clients))


def name_key(request: LoggedRequest | ClientUsage) -> str:
    """Return the name under which a key is summed. A line of 0.6.0 has only a position, and no name has a space."""
    return request.key_name or (f"key {request.key}" if request.key else "")


def _clip_gaps(gaps: Iterable[LogGap], query: RequestQuery) -> list[LogGap]:
    """Return the parts of the gaps that lie in the query's period."""
    clipped = (replace(gap, since=max(gap.since, query.since), until=min(gap.until, query.until)) for gap in gaps)
    return [gap for gap in clipped if gap.since <= gap.until]


class _SummaryBuilder:
    """Builds the summary of an access log, and keeps only the requests that can still appear in one of its lists."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._summary = RequestSummary()
        self._clients: dict[tuple[str, str], ClientUsage] = {}
        self._keys: dict[str, KeyUsage] = {}

    def add_requests(self, requests: Sequence[LoggedRequest]) -> None:
        summary = self._summary
        summary.count += len(requests)
        summary.latest += requests
        summary.slowest += requests
        for request in requests:
            key_name = name_key(request)
            client = self._find_client(request, key_name)
            client.requests += 1
            client.duration_s += request.duration_s
            if request.prompt_tokens is not None and request.cached_tokens is not None:
                client.prompt_tokens += request.prompt_tokens
                client.cached_tokens += request.cached_tokens
            if request.outcome not in (COMPLETED, CANCELLED):
                client.failed += 1
                summary.failed_count += 1
                summary.failed.append(request)
            if uses_tokens(request.method, request.api, request.outcome, request.attempts):
                usage = self._find_key(key_name)
                usage.requests += 1
                _add_tokens(usage, request)
                _count_unknown_tokens(usage, request)
        if len(summary.latest) > 2 * self._limit + _TRIMMED_AFTER:
            self._trim_lists()

    def add_summary(self, other: RequestSummary) -> None:
        summary = self._summary
        summary.count += other.count
        summary.failed_count += other.failed_count
        summary.open_count += other.open_count
        summary.open += other.open
        summary.latest += other.latest
        summary.slowest += other.slowest
        summary.failed += other.failed
        summary.missing_nodes |= other.missing_nodes
        summary.unread_relays |= other.unread_relays
        summary.gaps += other.gaps
        for client in other.clients:
            self._add_client(client)
        for usage in other.keys:
            self._add_key(usage)

    def build(self, max_clients: int) -> RequestSummary:
        self._trim_lists()
        self._summary.clients = heapq.nlargest(max_clients, self._clients.values(), key=lambda each: each.duration_s)
        self._summary.keys = sorted(self._keys.values(), key=_rank_usage)
        return self._summary

    def _find_client(self, source: LoggedRequest | ClientUsage, key_name: str) -> ClientUsage:
        """Return the sums of a client, which begin at 0."""
        client = self._clients.get((source.address, key_name))
        if client is None:
            client = ClientUsage(source.address, source.key, 0, 0, 0.0, source.key_name)
            self._clients[source.address, key_name] = client
        return client

    def _find_key(self, key_name: str) -> KeyUsage:
        """Return the sums of a key, which begin as unknown."""
        if key_name not in self._keys:
            self._keys[key_name] = KeyUsage(key_name, 0, None, None, None, {})
        return self._keys[key_name]

    def _add_client(self, client: ClientUsage) -> None:
        total = self._find_client(client, name_key(client))
        total.requests += client.requests
        total.open_requests += client.open_requests
        total.failed += client.failed
        total.duration_s += client.duration_s
        total.prompt_tokens += client.prompt_tokens
        total.cached_tokens += client.cached_tokens

    def _add_key(self, usage: KeyUsage) -> None:
        total = self._find_key(usage.key_name)
        total.requests += usage.requests
        _add_tokens(total, usage)
        for kind, count in usage.uncounted_requests.items():
            total.uncounted_requests[kind] = total.uncounted_requests.get(kind, 0) + count

    def _trim_lists(self) -> None:
        summary = self._summary
        summary.open = heapq.nsmallest(self._limit, summary.open, key=attrgetter("time"))
        # Sorting is faster than a heap here, because the log is almost sorted by time.
        summary.latest = sorted(summary.latest, key=attrgetter("time"), reverse=True)[: self._limit]
        summary.slowest = heapq.nlargest(self._limit, summary.slowest, key=attrgetter("duration_s"))
        summary.failed = heapq.nlargest(self._limit, summary.failed, key=_rank_failure)


def _add_tokens(total: KeyUsage, source: LoggedRequest | KeyUsage) -> None:
    """Add the known counts. A sum stays None until one of its counts is known."""
    if source.prompt_tokens is not None:
        total.prompt_tokens = (total.prompt_tokens or 0) + source.prompt_tokens
    if source.cached_tokens is not None:
        total.cached_tokens = (total.cached_tokens or 0) + source.cached_tokens
    if source.completion_tokens is not None:
        total.completion_tokens = (total.completion_tokens or 0) + source.completion_tokens


def _count_unknown_tokens(total: KeyUsage, request: LoggedRequest) -> None:
    counts = request.prompt_tokens, request.cached_tokens, request.completion_tokens
    if None in counts:
        for kind, count in zip(TOKEN_KINDS, counts, strict=True):
            if count is None:
                total.uncounted_requests[kind] = total.uncounted_requests.get(kind, 0) + 1


def _rank_usage(usage: KeyUsage) -> tuple[int, str]:
    return -((usage.prompt_tokens or 0) + (usage.completion_tokens or 0)), usage.key_name


def _rank_failure(request: LoggedRequest) -> tuple[int, float]:
    return rate_failure(request.outcome, request.status), request.time

"""Search one node's access log, and join the results of several nodes."""

from __future__ import annotations

import heapq
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from yrnode.model.request_summary import ClientUsage, KeyUsage, LogGap, LoggedRequest, RequestSummary
from yrnode.process.access_log_reader import find_beginning, open_log, parse_line, read_lines, read_missed
from yrnode.relay.protocol.request_id import shorten_id
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, rate_failure
from yrnode.relay.protocol.token_usage import TOKEN_KINDS, uses_tokens

MIN_NODE_CLIENTS = 1000
"""A node's summary may list at least this many clients.

The busiest client of the cluster need not be the busiest at any relay.
"""
_TRIMMED_AFTER = 1000
_LINE = TypeAdapter(LoggedRequest)
_ARRIVAL = re.compile(rb'\{"id":"[^"\\]*","time":(\d+\.\d+),')
"""Matches the usual beginning of a line. The group is the request's arrival."""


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

    def matches(self, request: LoggedRequest) -> bool:
        if not self.since <= request.time <= self.until or self.client not in ("", request.address):
            return False
        if self.key and self.key.casefold() != _name_key(request).casefold():
            return False
        # The status and the relay's own log have the short form of an ID.
        return not self.id or self.id in (request.id, shorten_id(request.id), *request.traceparent.split("-")[1:2])


def search_log(directory: Path, node: str, query: RequestQuery) -> RequestSummary:
    """Search this node's access log for the query. Raises OSError if a file cannot be read."""
    builder = _SummaryBuilder(query.limit)
    gaps = []
    # Only lines with this part of the query are parsed. Neither JSON nor the short form of an ID changes it.
    needle = max(re.split(r"[^A-Za-z0-9.:-]", query.id or query.client), key=len).encode()
    with open_log(directory) as files:
        if (beginning := find_beginning(directory, files)) is not None:
            gaps.append(LogGap(node, 0.0, beginning, "its older lines were rotated out or removed"))
        # After the clock has jumped back, a file has lines that are later than its modification time.
        for line in read_lines(files):
            if missed := read_missed(line):
                reason = f"the log was off, or its disk failed (requests not logged: {missed.requests})"
                gaps.append(LogGap(node, missed.since, missed.until, reason))
            if needle not in line or _is_outside_period(line, query):
                continue
            if (request := parse_line(_LINE, line)) and query.matches(request):
                request.node = node
                builder.add_request(request)
    builder.add_summary(RequestSummary(gaps=_clip_gaps(gaps, query)))
    return builder.build(max_clients=max(query.limit, MIN_NODE_CLIENTS))


def _is_outside_period(line: bytes, query: RequestQuery) -> bool:
    """Whether the line's beginning shows that it need not be parsed.

    Each line is tested, because the log is not sorted: a request is logged at its end, and the clock may jump back.
    """
    arrival = _ARRIVAL.match(line)
    return arrival is not None and not query.since <= float(arrival[1]) <= query.until


def summarize_open(requests: Sequence[LoggedRequest]) -> RequestSummary:
    """Return a summary that is not trimmed yet, for `join_summaries`."""
    clients = [ClientUsage(each.address, each.key, 0, 0, each.duration_s, each.key_name, 1) for each in requests]
    return RequestSummary(open_count=len(requests), open=list(requests), clients=clients)


def join_summaries(summaries: Iterable[RequestSummary], limit: int, min_clients: int = 0) -> RequestSummary:
    builder = _SummaryBuilder(limit)
    for summary in summaries:
        builder.add_summary(summary)
    return builder.build(max_clients=max(limit, min_clients))


def _name_key(request: LoggedRequest | ClientUsage) -> str:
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

    def add_request(self, request: LoggedRequest) -> None:
        summary = self._summary
        has_failed = request.outcome not in (COMPLETED, CANCELLED)
        summary.count += 1
        summary.failed_count += has_failed
        summary.latest.append(request)
        summary.slowest.append(request)
        if has_failed:
            summary.failed.append(request)
        usage = ClientUsage(request.address, request.key, 1, int(has_failed), request.duration_s, request.key_name)
        self._add_usage(usage)
        if uses_tokens(request.method, request.api, request.outcome, request.attempts):
            tokens = request.prompt_tokens, request.cached_tokens, request.completion_tokens
            uncounted = {kind: 1 for kind, count in zip(TOKEN_KINDS, tokens, strict=True) if count is None}
            self._add_tokens(KeyUsage(_name_key(request), 1, *tokens, uncounted))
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
        for usage in other.clients:
            self._add_usage(usage)
        for tokens in other.keys:
            self._add_tokens(tokens)

    def build(self, max_clients: int) -> RequestSummary:
        self._trim_lists()
        self._summary.clients = heapq.nlargest(max_clients, self._clients.values(), key=lambda each: each.duration_s)
        self._summary.keys = sorted(self._keys.values(), key=_rank_usage)
        return self._summary

    def _add_usage(self, usage: ClientUsage) -> None:
        known = self._clients.setdefault((usage.address, _name_key(usage)), usage)
        if known is not usage:
            known.requests += usage.requests
            known.open_requests += usage.open_requests
            known.failed += usage.failed
            known.duration_s += usage.duration_s

    def _add_tokens(self, usage: KeyUsage) -> None:
        known = self._keys.setdefault(usage.key_name, usage)
        if known is not usage:
            known.requests += usage.requests
            known.prompt_tokens = _add_known(known.prompt_tokens, usage.prompt_tokens)
            known.cached_tokens = _add_known(known.cached_tokens, usage.cached_tokens)
            known.completion_tokens = _add_known(known.completion_tokens, usage.completion_tokens)
            for kind, count in usage.uncounted_requests.items():
                known.uncounted_requests[kind] = known.uncounted_requests.get(kind, 0) + count

    def _trim_lists(self) -> None:
        summary = self._summary
        summary.open = heapq.nsmallest(self._limit, summary.open, key=lambda each: each.time)
        summary.latest = heapq.nlargest(self._limit, summary.latest, key=lambda each: each.time)
        summary.slowest = heapq.nlargest(self._limit, summary.slowest, key=lambda each: each.duration_s)
        summary.failed = heapq.nlargest(self._limit, summary.failed, key=_rank_failure)


def _add_known(total: int | None, count: int | None) -> int | None:
    return total if count is None else (total or 0) + count


def _rank_usage(usage: KeyUsage) -> tuple[int, str]:
    return -((usage.prompt_tokens or 0) + (usage.completion_tokens or 0)), usage.key_name


def _rank_failure(request: LoggedRequest) -> tuple[int, float]:
    return rate_failure(request.outcome, request.status), request.time

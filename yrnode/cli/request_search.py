"""Search one node's access log, and join the results of several nodes."""

from __future__ import annotations

import contextlib
import heapq
import math
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import BinaryIO

from pydantic import TypeAdapter, ValidationError

from yrnode.model.request_summary import ClientUsage, LoggedRequest, RequestSummary
from yrnode.process.paths import open_regular
from yrnode.relay.protocol.access_log import list_log_files
from yrnode.relay.protocol.request_id import shorten_id
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED

MAX_LINE_BYTES = 1 << 20
MIN_NODE_CLIENTS = 1000
"""A node's summary may list at least this many clients.

The busiest client of the cluster need not be the busiest at any relay.
"""
_TRIMMED_AFTER = 1000
_LINE = TypeAdapter(LoggedRequest)


@dataclass(frozen=True)
class RequestQuery:
    """Which requests to find in an access log.

    `since` and `until` limit their arrival, in seconds since the epoch. `limit` is the length of each list in the
    result.
    """

    limit: int
    id: str = ""
    client: str = ""
    since: float = 0.0
    until: float = math.inf

    def matches(self, request: LoggedRequest) -> bool:
        if not self.since <= request.time <= self.until or self.client not in ("", request.address):
            return False
        # The status and the relay's own log have the short form of an ID.
        return not self.id or self.id in (request.id, shorten_id(request.id), *request.traceparent.split("-")[1:2])


def search_log(directory: Path, node: str, query: RequestQuery) -> RequestSummary:
    """Search this node's access log for the query. Raises OSError if a file cannot be read."""
    builder = _SummaryBuilder(query.limit)
    for request in filter(query.matches, _read_requests(directory, query)):
        request.node = node
        builder.add_request(request)
    return builder.build(max_clients=max(query.limit, MIN_NODE_CLIENTS))


def join_summaries(summaries: Iterable[RequestSummary], limit: int) -> RequestSummary:
    builder = _SummaryBuilder(limit)
    for summary in summaries:
        builder.add_summary(summary)
    return builder.build(max_clients=limit)


def _read_requests(directory: Path, query: RequestQuery) -> Iterator[LoggedRequest]:
    """Yield at least the matching requests. A damaged line is skipped."""
    # Only lines with this part of the ID are parsed. Neither JSON nor the short form changes it.
    needle = max(re.split(r"[^A-Za-z0-9.:-]", query.id or query.client), key=len).encode()
    with contextlib.ExitStack() as stack:
        for file in _open_files(directory, stack, query.since):
            for line in iter(partial(file.readline, MAX_LINE_BYTES), b""):
                if needle in line:
                    with contextlib.suppress(ValidationError):
                        yield _LINE.validate_json(line)


def _open_files(directory: Path, stack: contextlib.ExitStack, since: float) -> list[BinaryIO]:
    """Open all files at once, so that a rotation during the search neither hides nor repeats one."""
    files: dict[int, BinaryIO] = {}
    for path in list_log_files(directory):
        with contextlib.suppress(FileNotFoundError):
            file = stack.enter_context(open_regular(path))
            info = os.fstat(file.fileno())
            # A file's time may lag behind the clock, or be rounded down.
            if info.st_mtime + 2 >= since:
                files[info.st_ino] = file
    return list(files.values())


class _SummaryBuilder:
    """Builds the summary of an access log, and keeps only the requests that can still appear in one of its lists."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._summary = RequestSummary()
        self._clients: dict[tuple[str, int | None], ClientUsage] = {}

    def add_request(self, request: LoggedRequest) -> None:
        summary = self._summary
        has_failed = request.outcome not in (COMPLETED, CANCELLED)
        summary.count += 1
        summary.failed_count += has_failed
        summary.latest.append(request)
        summary.slowest.append(request)
        if has_failed:
            summary.failed.append(request)
        self._add_usage(ClientUsage(request.address, request.key, 1, int(has_failed), request.duration_s))
        if len(summary.latest) > 2 * self._limit + _TRIMMED_AFTER:
            self._trim_lists()

    def add_summary(self, other: RequestSummary) -> None:
        summary = self._summary
        summary.count += other.count
        summary.failed_count += other.failed_count
        summary.latest += other.latest
        summary.slowest += other.slowest
        summary.failed += other.failed
        summary.missing_nodes |= other.missing_nodes
        for usage in other.clients:
            self._add_usage(usage)

    def build(self, max_clients: int) -> RequestSummary:
        self._trim_lists()
        self._summary.clients = heapq.nlargest(max_clients, self._clients.values(), key=lambda each: each.requests)
        return self._summary

    def _add_usage(self, usage: ClientUsage) -> None:
        known = self._clients.setdefault((usage.address, usage.key), usage)
        if known is not usage:
            known.requests += usage.requests
            known.failed += usage.failed
            known.duration_s += usage.duration_s

    def _trim_lists(self) -> None:
        summary = self._summary
        summary.latest = heapq.nlargest(self._limit, summary.latest, key=lambda each: each.time)
        summary.slowest = heapq.nlargest(self._limit, summary.slowest, key=lambda each: each.duration_s)
        summary.failed = heapq.nlargest(self._limit, summary.failed, key=_rank_failure)


def _rank_failure(request: LoggedRequest) -> tuple[bool, float]:
    """Return a sort key that prefers server errors, so that clients' mistakes do not hide a fault of the service."""
    return request.status >= HTTPStatus.INTERNAL_SERVER_ERROR, request.time

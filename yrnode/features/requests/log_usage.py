"""Take usage from the access log, where sums by hour are not enough. Every function blocks, and may raise OSError."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import cast

from yrnode.features.requests.log_search import RequestQuery, choose_needle, find_requests, name_key
from yrnode.features.requests.usage_entries import (
    HOUR_S,
    Labels,
    Sums,
    UsageCounts,
    UsageEntry,
    encode_rows,
    floor_hour,
)
from yrnode.model.request_summary import LoggedRequest
from yrnode.process import access_log_reader as reader
from yrnode.relay.protocol.latencies import OTHER, name_model
from yrnode.relay.protocol.request_record import RequestRecord
from yrnode.relay.protocol.token_usage import NO_COUNTS, OTHER_KEYS, count_usage, counts_as_lost, uses_tokens

Rows = dict[Labels, list[int]]
Period = tuple[float, float]

QUARTER_S = 900
"""In every time zone, a day begins at a multiple of this time."""
LOG_DELAY_S = 0.4
"""A relay has normally written the line of a request this long after it has counted it."""
_MAX_READS = 3
_MAX_DURATION_S = 6 * HOUR_S
"""The search for the requests of an hour ends at lines that are so much later."""


def count_request(request: LoggedRequest) -> UsageCounts | None:
    """Return what a request adds to the usage, as a ledger counts it."""
    is_lost = counts_as_lost(request.method, request.api, request.outcome)
    if uses_tokens(request.method, request.api, request.outcome, request.attempts):
        return UsageCounts._make((*count_usage(cast(RequestRecord, request)), int(is_lost)))
    return UsageCounts._make((*NO_COUNTS, 1)) if is_lost else None


def add_counts(rows: Rows, labels: Labels, counts: Sequence[int]) -> None:
    known = rows.get(labels)
    rows[labels] = list(counts) if known is None else list(map(int.__add__, known, counts))


def subtract_rows(rows: Rows, taken: Rows) -> Rows:
    for labels, counts in taken.items():
        rows[labels] = [max(0, a - b) for a, b in zip(rows.get(labels, UsageCounts()), counts, strict=True)]
    return rows


def list_rows(parts: Iterable[bytes]) -> Rows:
    """Add up encoded rows."""
    return {labels: list(counts) for labels, counts in Sums(*parts).unpack().items()}


def sum_matches(directory: Path, node: str, query: RequestQuery, models: Sequence[str]) -> list[UsageEntry]:
    """Sum up the requests that match, in entries of a quarter of an hour. None crosses the query's limits."""
    quarters: dict[int, Rows] = defaultdict(dict)
    with reader.open_log(directory) as files:
        for block in reader.read_blocks(reversed(files), query.since):
            for request in find_requests(block, choose_needle(query), query, reader.DamageFinder()):
                if request.time < query.until and (counts := count_request(request)):
                    labels = name_key(request), name_model(request.model, [models])
                    add_counts(quarters[int(request.time // QUARTER_S) * QUARTER_S], labels, counts)
    return [
        UsageEntry(f"{node}/{at}", node, max(at, query.since), min(at + QUARTER_S, query.until), 0, encode_rows(rows))
        for at, rows in quarters.items()
    ]


def split_hour(directory: Path, moment: float, read_entries: Callable[[], list[UsageEntry]]) -> Rows | None:
    """Return the usage from the beginning of an hour until a moment in it, or None if the log does not show that.

    `read_entries` returns this node's entries and gaps of that hour, as they are now. The rest of their sums belongs
    to the time after the moment, so the two parts always add up.
    """
    for attempt in range(_MAX_READS):
        entries = read_entries()
        sums = [entry for entry in entries if not entry.gap]
        if attempt or time.time() < floor_hour(moment) + HOUR_S:
            time.sleep(LOG_DELAY_S)
        part = _HourInLog(moment, list_rows(entry.rows for entry in sums), sum(entry.version for entry in sums))
        holes = [(gap.since, gap.until) for gap in entries if gap.gap] + part.read(directory)
        if holes and all(until < moment for _, until in holes):
            # The sums are read again, so that they have every request that the log has shown.
            return subtract_rows(list_rows(entry.rows for entry in read_entries() if not entry.gap), part.after)
        if part.missing <= 0 or (holes and all(since >= moment for since, _ in holes)):
            return part.before
        if holes or time.time() > moment + _MAX_DURATION_S:
            break
    return None


class _HourInLog:
    """The usage that the log has for an hour, before and after a moment. `missing` counts the expected rest."""

    def __init__(self, moment: float, labels: Collection[Labels], missing: int) -> None:
        self._moment = moment
        self._hour = floor_hour(moment)
        self._labels = labels
        self.missing = missing
        self.before: Rows = {}
        self.after: Rows = {}

    def read(self, directory: Path) -> list[Period]:
        """Add up the hour's lines, and return the periods of the hour that the log is known to lack."""
        damage = reader.DamageFinder()
        with reader.open_log(directory) as files:
            beginning = reader.find_beginning(directory, files)
            holes = [] if beginning is None else [(0.0, beginning)]
            if beginning is None or beginning < self._hour + HOUR_S:
                for block in self._read_blocks(files):
                    holes += ((missed.since, missed.until) for missed in reader.list_missed(block))
                    query = RequestQuery(0, since=self._hour, until=self._hour + HOUR_S)
                    self._add_requests(find_requests(block, b"", query, damage))
        holes += damage.list_periods()
        return [(since, until) for since, until in holes if since < self._hour + HOUR_S and until >= self._hour]

    def _read_blocks(self, files: reader.LogFiles) -> Iterator[bytes]:
        """Yield the log from the hour on, as long as a request of the hour may follow."""
        for block in reader.read_blocks(reversed(files), self._hour):
            first = reader.parse_line(reader.RECORD, block.partition(b"\n")[0])
            if first and first.time > self._hour + (HOUR_S if self.missing <= 0 else _MAX_DURATION_S):
                return
            yield block

    def _add_requests(self, requests: Iterable[LoggedRequest]) -> None:
        for request in requests:
            if request.time < self._hour + HOUR_S and (counts := count_request(request)):
                self.missing -= counts.requests + counts.lost
                add_counts(self.before if request.time < self._moment else self.after, self._label(request), counts)

    def _label(self, request: LoggedRequest) -> Labels:
        """Return the labels under which the request was summed. They depend on the models that were served then."""
        key = name_key(request)
        choices = (key, request.model), (key, OTHER), (OTHER_KEYS, request.model), (OTHER_KEYS, OTHER)
        return next((labels for labels in choices if labels in self._labels), choices[1])

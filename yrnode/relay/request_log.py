"""Write each ended request to the access log, and to the relay's own log if it was lost or refused."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import Counter
from http import HTTPStatus
from pathlib import Path

import msgspec

from yrnode.relay.protocol.access_log import MISSED_KEY, MissedLines, append_lines
from yrnode.relay.protocol.line_writer import LineWriter, open_output
from yrnode.relay.protocol.messages import AccessLogSettings, DroppedLines
from yrnode.relay.protocol.request_id import shorten_id
from yrnode.relay.protocol.request_record import AttemptRecord, RequestRecord

BURST_LINES = 2048
"""How many lines with one error code are logged at once. An outage ends all waiting requests together."""
LINES_PER_S = 5.0
SUMMARY_PERIOD_S = 1.0
ACCESS_BATCH_S = 0.2
"""How long access log lines are collected. Encoding and writing them together costs far less CPU time."""
TIME_DIGITS = 6
_NOT_ADMITTED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class RequestLog:
    """The logs of one process. The relay's own log has a rate limit, beyond which it only counts the requests.

    Each code has a limit of its own, so that a flood of wrong keys cannot hide a lost stream. Such a flood is also
    left out of the access log, or anyone without a key could push all other requests out of it.
    """

    def __init__(self) -> None:
        self._settings = AccessLogSettings(directory="", max_bytes=0)
        self._access_log = LineWriter(self._append_to_access_log, ACCESS_BATCH_S)
        self._output = open_output(sys.stdout.fileno())
        self._flood_lines = 0
        self._missed: MissedLines | None = None
        """The requests that could not be logged, until the next line reports them."""
        self._missed_lock = threading.Lock()
        self._backlog_ends_at: dict[str, float] = {}
        """The rate limit's state: for each error code, when its lines so far would end at `LINES_PER_S`."""
        self._omitted: Counter[str] = Counter()

    def update(self, settings: AccessLogSettings) -> None:
        """Apply the daemon's settings for the access log."""
        self._settings = settings

    def add(self, record: RequestRecord, *, is_routine: bool = False) -> None:
        """Log an ended request. `is_routine` keeps a health check or yrnode's own request out of the access log."""
        is_over_limit = bool(record.code) and not self._print_failure(record)
        if is_routine:
            return
        if is_over_limit and record.status in _NOT_ADMITTED:
            self._flood_lines += bool(self._settings["max_bytes"])
        elif not (self._settings["max_bytes"] and self._access_log.add(record)):
            self._record_missed(MissedLines(1, record.time, record.time))

    def report_drops(self) -> DroppedLines:
        return DroppedLines(flood=self._flood_lines, disk=self._access_log.dropped, error=self._access_log.error)

    def _append_to_access_log(self, records: list[RequestRecord]) -> None:
        settings = self._settings
        lines = list(map(_encode_line, records))
        with self._missed_lock:
            earlier, self._missed = self._missed, None
        if earlier:
            lines[0] = b'%s,"%s":%s}\n' % (
                lines[0].removesuffix(b"}\n"),
                MISSED_KEY.encode(),
                msgspec.json.encode(tuple(earlier)),
            )
        is_written = False
        try:
            if settings["max_bytes"]:
                append_lines(Path(settings["directory"]), settings["max_bytes"], b"".join(lines))
                is_written = True
        finally:
            if not is_written:
                times = [record.time for record in records]
                self._record_missed(earlier, MissedLines(len(times), min(times), max(times)))

    def _record_missed(self, *added: MissedLines | None) -> None:
        """Add to the requests that the log lacks. Both threads call this."""
        with self._missed_lock:
            counts, beginnings, ends = zip(*filter(None, (self._missed, *added)), strict=True)
            self._missed = MissedLines(sum(counts), min(beginnings), max(ends))

    def _print_failure(self, record: RequestRecord) -> bool:
        """Log a lost or refused request unless the rate limit is exceeded, and return whether it was logged.

        The error's message is never logged, as it may quote the request.
        """
        now = time.monotonic()
        ends_at = max(now, self._backlog_ends_at.get(record.code, now))
        if (ends_at - now) * LINES_PER_S < BURST_LINES:
            self._backlog_ends_at[record.code] = ends_at + 1 / LINES_PER_S
            self._print_line(_describe_failure(record))
            return True
        if not self._omitted:
            asyncio.get_running_loop().call_later(SUMMARY_PERIOD_S, self._print_summary)
        self._omitted[record.code] += 1
        return False

    def _print_summary(self) -> None:
        counts = ", ".join(f"{count} {code}" for code, count in self._omitted.items())
        self._print_line(f"further requests were not logged: {counts}")
        self._omitted.clear()

    def _print_line(self, line: str) -> None:
        self._output.add(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {line}")


def _encode_line(record: RequestRecord) -> bytes:
    """Encode a record as a line of JSON. This rounds its times in place, which harms none of its other readers."""
    record.time = round(record.time, TIME_DIGITS)
    record.wait_s = round(record.wait_s, TIME_DIGITS)
    for attempt in record.attempts:
        attempt.began_s = round(attempt.began_s, TIME_DIGITS)
    parts: list[RequestRecord | AttemptRecord] = [record, *record.attempts]
    for part in parts:
        part.duration_s = round(part.duration_s, TIME_DIGITS)
        part.ttft_s = part.ttft_s and round(part.ttft_s, TIME_DIGITS)
    return msgspec.json.encode(record) + b"\n"


def _describe_failure(record: RequestRecord) -> str:
    name = shorten_id(record.id)
    line = f"request {name} of client {record.address} {record.outcome}: {record.status} {record.code}"
    return f"{line}; last failure: {record.last_failure}" if record.last_failure else line

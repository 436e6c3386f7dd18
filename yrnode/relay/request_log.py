"""Write each request to the ledger and the access log, and to the relay's own log if it was lost or refused.

A line waits in the ledger until a thread has written it, so it outlasts a full disk and the death of the process.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import Counter
from dataclasses import fields
from http import HTTPStatus
from operator import attrgetter

from msgspec import Raw

from yrnode.relay.ledger_keeper import LedgerKeeper
from yrnode.relay.protocol.access_log import BATCH_LINES, encode_record, write_batch
from yrnode.relay.protocol.journal import FIRST_FIELDS, NO_LINE, EndedRequest, GapCause, OpenedRequest
from yrnode.relay.protocol.line_writer import LineWriter
from yrnode.relay.protocol.messages import AccessLogSettings, DroppedLines, RelaySettings
from yrnode.relay.protocol.request_id import shorten_id
from yrnode.relay.protocol.request_record import RequestRecord

BURST_LINES = 2048
"""How many lines with one error code are logged at once. An outage ends all waiting requests together."""
LINES_PER_S = 5.0
SUMMARY_PERIOD_S = 1.0
ACCESS_BATCH_S = 0.2
"""How long access log lines are collected. Writing them together costs far less CPU time."""
BATCH_BYTES = 1 << 18
"""When lines of this size wait, they are written at once."""
MAX_WAITING_BYTES = 5 << 19
"""The limit for the waiting lines. It leaves room in the journal for the sums and the open requests."""
CLOSE_TIMEOUT_S = 2.0
_get_first_fields = attrgetter(*[field.name for field in fields(RequestRecord)][:FIRST_FIELDS])
_NOT_ADMITTED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class RequestLog:
    """The logs of one process. The relay's own log has a rate limit, beyond which it only counts the requests.

    Each code has a limit of its own, so that a flood of wrong keys cannot hide a lost stream. Such a flood is also
    left out of the access log, or anyone without a key could push all other requests out of it.
    """

    def __init__(self, settings: RelaySettings) -> None:
        self._settings = AccessLogSettings(directory="", max_bytes=0)
        self._ledgers = LedgerKeeper(settings)
        self._saves_ledgers = settings.saves_ledgers
        self._is_batch_due = threading.Event()
        self._output = LineWriter(sys.stdout.fileno())
        self._flood_lines = 0
        # Each thread has its own counter, so that no lock is needed.
        self._refused_lines = 0
        self._failed_lines = 0
        self._error = ""
        self._is_failing = False
        self._backlog_ends_at: dict[str, float] = {}
        """The rate limit's state: for each error code, when its lines so far would end at `LINES_PER_S`."""
        self._omitted: Counter[str] = Counter()

    def start(self) -> None:
        """Begin the ledger. From now on, an end of the process without `close` is a crash."""
        self._ledgers.start()
        threading.Thread(target=self._write_batches, daemon=True).start()

    def close(self) -> None:
        """Write the last lines, and end the ledger. This blocks for a bounded time."""
        self._is_batch_due.set()
        self._ledgers.close(CLOSE_TIMEOUT_S)

    def update(self, settings: AccessLogSettings) -> None:
        """Apply the daemon's settings for the access log."""
        self._settings = settings

    def add_open(self, number: int, record: RequestRecord, model: str) -> None:
        """Record an accepted request, or its later state, so that it counts as lost if the process dies."""
        self._ledgers.open_request(OpenedRequest(number, model, _get_first_fields(record)))

    def add(self, number: int, record: RequestRecord, model: str, counts: tuple[int, ...]) -> None:
        """Log an ended request of a client. `EndedRequest` describes the arguments."""
        line = NO_LINE
        unlogged: GapCause | None = None
        if record.code and not self.print_failure(record) and record.status in _NOT_ADMITTED:
            self._flood_lines += bool(self._settings["max_bytes"])
        elif not self._settings["max_bytes"]:
            unlogged = "off"
        elif self._ledgers.waiting_bytes >= MAX_WAITING_BYTES:
            unlogged = "disk"
            self._refused_lines += 1
        else:
            record.in_ledger = self._saves_ledgers
            line = Raw(encode_record(record))
        ended = EndedRequest(number, record.time, time.time(), record.key_name, model, counts, line)
        self._ledgers.end_request(ended, unlogged)
        if self._ledgers.waiting_bytes >= BATCH_BYTES and not self._is_failing:
            self._is_batch_due.set()

    def report_drops(self) -> DroppedLines:
        count = self._refused_lines + self._failed_lines
        error = self._error or ("the disk is too slow, or does not respond" if count else "")
        return DroppedLines(flood=self._flood_lines, disk=count, error=error)

    def _write_batches(self) -> None:
        while True:
            self._is_batch_due.wait(ACCESS_BATCH_S)
            self._is_batch_due.clear()
            for ledger, lines in self._ledgers.list_batches(BATCH_LINES):
                settled, error = write_batch(self._settings, lines)
                self._is_failing = bool(error)
                if error:
                    self._error = error
                    self._failed_lines += settled.count
                if settled.count:
                    self._ledgers.settle_lines(ledger, settled)
                if settled.count == BATCH_LINES:
                    self._is_batch_due.set()

    def print_failure(self, record: RequestRecord) -> bool:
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


def _describe_failure(record: RequestRecord) -> str:
    name = shorten_id(record.id)
    line = f"request {name} of client {record.address} {record.outcome}: {record.status} {record.code}"
    return f"{line}; last failure: {record.last_failure}" if record.last_failure else line

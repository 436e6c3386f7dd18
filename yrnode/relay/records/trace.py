"""Fill the record of a request while it runs."""

from __future__ import annotations

import time
from collections import deque
from http import HTTPStatus

from aiohttp import web

from yrnode.relay.records.record import COMPLETED, LOST, REJECTED, AttemptRecord, RequestRecord
from yrnode.relay.records.response_end import TAIL_BYTES, read_response_end

MAX_NAME_LENGTH = 200
MAX_ATTEMPTS = 16
"""A request may make hundreds during an outage. Its record has the first and the last ones."""
LAST_WRITES = 3
"""A stream may end with an event for the finish reason, one for the usage, and one that closes it."""


class RequestTrace:
    """The record of a running request, with the clock that its times count from."""

    def __init__(self, request: web.BaseRequest, request_id: str) -> None:
        self.record = RequestRecord(
            request_id,
            time.time(),
            request.remote or "",
            method=request.method,
            api=request.path[:MAX_NAME_LENGTH],
        )
        self._arrived_at = time.monotonic()
        self._waiting_since_s: float | None = None
        self._last_writes: deque[bytes] = deque(maxlen=LAST_WRITES)

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._arrived_at

    def describe_request(self, model: str, size: int, *, is_inference: bool, is_stream: bool) -> None:
        """Record what the body shows. The request then waits for its first attempt."""
        self.record.model = model[:MAX_NAME_LENGTH]
        self.record.size = size
        self.record.is_inference = is_inference
        self.record.is_stream = is_stream
        self._waiting_since_s = self.age_s

    def begin_attempt(self, attempt: AttemptRecord) -> None:
        attempt.began_s = self.age_s
        self._end_wait(attempt.began_s)
        attempts = self.record.attempts
        if len(attempts) == MAX_ATTEMPTS:
            self.record.events += attempts.pop(MAX_ATTEMPTS // 2).events
        attempts.append(attempt)

    def end_attempt(self) -> None:
        attempt = self.record.attempts[-1]
        self._waiting_since_s = self.age_s
        attempt.duration_s = self._waiting_since_s - attempt.began_s

    def record_repetition(self, *, has_output: bool) -> None:
        """Record that the request waits for another attempt."""
        if has_output:
            self.record.was_resumed = True
        else:
            self.record.was_delayed = True

    def record_output(self, data: bytes) -> None:
        """Record a part of a successful response. Those between the first and the last ones may be left out."""
        self._last_writes.append(data[-TAIL_BYTES:])
        record = self.record
        if record.is_stream and record.attempts and record.attempts[-1].ttft_s is None:
            age_s = self.age_s
            record.attempts[-1].ttft_s = age_s - record.attempts[-1].began_s
            if record.ttft_s is None:
                record.ttft_s = age_s

    def record_end(self, outcome: str, status: int, code: str = "") -> None:
        self.record.outcome = outcome
        self.record.status = status
        self.record.code = code

    def finish(self) -> RequestRecord:
        """Return the complete record."""
        record = self.record
        record.duration_s = self.age_s
        self._end_wait(record.duration_s)
        record.events += sum(attempt.events for attempt in record.attempts)
        if record.outcome == COMPLETED:
            read_response_end(b"".join(self._last_writes), record)
        return record

    def _end_wait(self, age_s: float) -> None:
        if self._waiting_since_s is not None:
            self.record.wait_s += age_s - self._waiting_since_s
        self._waiting_since_s = None


def classify_status(status: int) -> str:
    """Return the outcome of a response that was passed on as a whole."""
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED:
        return LOST
    return REJECTED if status >= HTTPStatus.BAD_REQUEST else COMPLETED

"""Fill the record of a request while it runs."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus

from aiohttp import web

from yrnode.relay.protocol.request_id import ID_HEADER, TRACE_HEADER, clean_name, read_traceparent
from yrnode.relay.protocol.request_record import (
    CANCELLED,
    COMPLETED,
    LOST,
    OPEN,
    PREFILL,
    REJECTED,
    SENT,
    STREAMING,
    WAITING,
    AttemptRecord,
    RequestRecord,
)
from yrnode.relay.protocol.token_usage import uses_tokens
from yrnode.relay.response_tokens import TokenCounts, combine_counts, parse_rank_counts
from yrnode.util.loop_monitor import get_running_time

MAX_ATTEMPTS = 16
"""The most attempts that a record keeps: the first and the last ones. An outage may cause hundreds."""
LAST_WRITES = 3
"""How many of the last writes are kept. A stream may end with a finish reason, a usage and a closing event."""
MIN_KEY_LENGTH = 8
"""The length from which an API key is redacted in a record. A shorter one may be part of a name by chance."""
TAIL_BYTES = 2048
"""How much of the end of each write is kept for `read_response_end`."""
_FINISH_REASON = re.compile(
    rb'"(?:finish|stop)_reason": ?"(stop|length|tool_calls|content_filter|abort|error|repetition'
    rb'|end_turn|max_tokens|stop_sequence|tool_use)"'
)
"""Matches only the known finish reasons, because vLLM's `stop_reason` may be a text from the request."""
_STATUS = re.compile(rb'"status": ?"(\w+)"')
"""The Responses API has no finish reason. Its last status is that of the whole response."""
_BLANK_TEXT = re.compile(rb'"content": ?(?:""|null|\[\])|"text": ?""|"output": ?\[\]')
"""Does not match `"text": null`, with which the Responses API echoes the format of the request."""
_TOOL_CALL = re.compile(rb'"(?:arguments|tool_use)"')
_REASONING = re.compile(rb'"reasoning(?:_content)?": ?"[^"]')


class RequestTrace:
    """The record of a running request, with the clock that its times count from."""

    def __init__(self, request: web.BaseRequest) -> None:
        own_id = clean_name(request.headers.get(ID_HEADER, ""))
        self.record = RequestRecord(
            own_id or secrets.token_hex(8),
            time.time(),
            request.remote or "",
            traceparent=read_traceparent(request.headers.get(TRACE_HEADER, "")),
            method=clean_name(request.method),
            api=clean_name(request.path),
        )
        self.stage = WAITING
        self.is_test = False
        self.is_routine = False
        """Whether this is a health check or a request of yrnode itself, which the access log omits."""
        self.is_accepted = False
        """Whether the ledger has it as an open request."""
        self.offered_keys: Sequence[str] = ()
        self.steps = bytearray()
        """The step marks that the client has received. The last one has the number of completion tokens."""
        self.uses_tokens = False
        """Whether the ended request counts as usage."""
        self.began_at = get_running_time()
        """Its arrival on the clock without stalls, from which a drain counts."""
        self._rank_counts = b""
        self._counted_steps = 0
        self._counted_attempt: AttemptRecord | None = None
        self._is_id_final = bool(own_id)
        self._arrived_at = time.monotonic()
        self._waiting_since_s: float | None = None
        self._last_writes: list[bytes] = []

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._arrived_at

    @property
    def reveals_key(self) -> bool:
        """Whether the record has an API key in the wrong field, which its copies do not have."""
        record = self.record
        texts = f"{record.id} {record.api} {record.model}"
        return any(map(texts.__contains__, self.offered_keys))

    def describe_request(self, model: str, size: int, *, is_inference: bool, is_stream: bool) -> None:
        """Record what the body shows. The request then waits for its first attempt."""
        self.record.model = clean_name(model)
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
        self.stage = PREFILL if attempt.prefill else SENT

    def end_attempt(self) -> None:
        attempt = self.record.attempts[-1]
        self._waiting_since_s = self.age_s
        attempt.duration_s = self._waiting_since_s - attempt.began_s
        self.stage = WAITING

    def record_repetition(self, *, has_output: bool) -> None:
        """Record that the request waits for another attempt."""
        if has_output:
            self.record.was_resumed = True
        else:
            self.record.was_delayed = True

    def record_output(self, data: bytes) -> None:
        """Record a part of a successful response, for the TTFT and the usage. Callers may skip the middle parts."""
        self._last_writes.append(data[-TAIL_BYTES:])
        del self._last_writes[:-LAST_WRITES]
        record = self.record
        if record.is_stream and record.attempts and record.attempts[-1].ttft_s is None:
            self.stage = STREAMING
            age_s = self.age_s
            record.attempts[-1].ttft_s = age_s - record.attempts[-1].began_s
            if record.ttft_s is None:
                record.ttft_s = age_s

    def record_rank_counts(self, text: bytes) -> None:
        """Record the tokens that the rank of the running attempt has reported. They replace all earlier ones."""
        self._rank_counts = text
        self._counted_steps = len(self.steps)
        self._counted_attempt = self.record.attempts[-1]

    def record_headers(self, status: int, headers: Mapping[str, str]) -> None:
        """Record the response's status and ID. An ID from a rank or a router is kept, because their logs have it."""
        if not self._is_id_final:
            self.record.id = clean_name(headers.get(ID_HEADER, "")) or self.record.id
            self._is_id_final = True
        self.record.status = self.record.status or status

    def record_whole_response(self, response: web.Response) -> None:
        """Record a complete response now, because aiohttp sends it only after the record is finished."""
        self.record_headers(response.status, response.headers)
        if self.record.outcome == CANCELLED and not self.record.code:
            self.record_end(classify_status(response.status), response.status)

    def record_end(self, outcome: str, status: int, code: str = "") -> None:
        self.record.outcome = outcome
        self.record.status = status
        self.record.code = code

    def copy_record(self) -> RequestRecord:
        """Return the record so far. The request and its last attempt have the outcome `CANCELLED` until they end."""
        record = replace(self.record, duration_s=self.age_s)
        for key in self.offered_keys:
            _redact_key(record, key)
        return record

    @property
    def output_tokens(self) -> int:
        """The tokens that the ranks have reported so far."""
        return self._read_rank_counts().completion or 0

    def copy_open_record(self) -> RequestRecord:
        """Return the record as `yrnode requests` shows it, with the times and the tokens so far."""
        record = self.copy_record()
        record.outcome = OPEN
        record.prompt_tokens, record.cached_tokens, record.completion_tokens = self._read_rank_counts()
        if self._waiting_since_s is not None:
            record.wait_s += record.duration_s - self._waiting_since_s
        else:
            *earlier, last = record.attempts
            record.attempts = [*earlier, replace(last, outcome=OPEN, duration_s=record.duration_s - last.began_s)]
        return record

    def finish(self, *, has_stages: bool = False) -> RequestRecord:
        """Return the complete record. `has_stages`: the cluster has prefill and decode."""
        record = self.record
        self.is_accepted = False
        record.duration_s = self.age_s
        self._end_wait(record.duration_s)
        record.events += sum(attempt.events for attempt in record.attempts)
        tail = b""
        if record.outcome == COMPLETED:
            tail = b"".join(self._last_writes)
            read_response_end(tail, record)
        self.uses_tokens = uses_tokens(record.method, record.api, record.outcome, record.attempts)
        if self.uses_tokens and record.attempts:
            hides_prefill = has_stages and not record.attempts[-1].rank
            counts = combine_counts(self._read_rank_counts(), tail, record.api, hides_prefill=hides_prefill)
            record.prompt_tokens, record.cached_tokens, record.completion_tokens = counts
        for key in self.offered_keys:
            _redact_key(record, key)
        return record

    def _read_rank_counts(self) -> TokenCounts:
        """Return the last counts of a rank. If another one has sent later output, only the prompt's still holds."""
        counts = parse_rank_counts(self._rank_counts, self.steps[self._counted_steps :])
        for attempt in reversed(self.record.attempts):
            if attempt is self._counted_attempt:
                break
            if attempt.events or attempt.outcome == COMPLETED:
                return TokenCounts(counts.prompt)
        return counts

    def _end_wait(self, age_s: float) -> None:
        if self._waiting_since_s is not None:
            self.record.wait_s += age_s - self._waiting_since_s
        self._waiting_since_s = None


_TRACE = web.RequestKey("trace", RequestTrace)


def get_trace(request: web.BaseRequest) -> RequestTrace:
    """Return the request's `RequestTrace`, which the first call creates."""
    try:
        return request[_TRACE]
    except KeyError:
        trace = request[_TRACE] = RequestTrace(request)
        return trace


def is_test_request(request: web.BaseRequest) -> bool:
    """Return whether the guard has recognized the request as a test of yrnode."""
    return get_trace(request).is_test


def _redact_key(record: RequestRecord, key: str) -> None:
    """Replace the API key in the record's texts, in case a client has put it into the wrong field."""
    if len(key) >= MIN_KEY_LENGTH:
        record.id = record.id.replace(key, "***")
        record.api = record.api.replace(key, "***")
        record.model = record.model.replace(key, "***")


def classify_status(status: int) -> str:
    """Return the outcome of a response that was passed on as a whole."""
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED:
        return LOST
    return REJECTED if status >= HTTPStatus.BAD_REQUEST else COMPLETED


def read_response_end(tail: bytes, record: RequestRecord) -> None:
    """Add the finish reason to the record, from the last bytes of a response of any API.

    The response is not parsed.
    """
    if reasons := _FINISH_REASON.findall(tail):
        record.finish_reason = reasons[-1].decode()
    elif _STATUS.findall(tail)[-1:] == [b"incomplete"]:
        record.finish_reason = "length"
    if not record.is_stream:
        # Without a reasoning parser, a replica would return the unfinished reasoning as its text.
        is_still_reasoning = record.finish_reason == "length" and _REASONING.search(tail)
        record.is_blank = bool(_BLANK_TEXT.search(tail)) and not (_TOOL_CALL.search(tail) or is_still_reasoning)

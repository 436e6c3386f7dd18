"""Report the running inference requests.

An operator lists and cancels them. The daemon needs them because one may stall, or outlast a rollout's traffic check.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import to_builtins

from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.messages import RunningReport
from yrnode.relay.protocol.outcome import AttemptOutcome
from yrnode.relay.protocol.request_record import (
    CANCELLED,
    PREFILL,
    QUEUED,
    REJECTED,
    SENT,
    STALL_S,
    WAITING,
    RequestRecord,
)
from yrnode.relay.protocol.sample import RecordSample, RecordSampler

if TYPE_CHECKING:
    from yrnode.relay.request_trace import RequestTrace

CancelRequest = Callable[[RelayError | None], bool]
"""Ends a request with this error, or with an operator's. Returns False if the request is ending already."""
MAX_SILENT_STREAMS = 16
"""How many of a rank's streams without an event are reported. The oldest come first."""
_FAILURES = (REJECTED, AttemptOutcome.RANK_ERROR.name.lower())


def answer_operator(running: Mapping[RequestTrace, CancelRequest], handles: Collection[str]) -> dict[str, object]:
    """Cancel the requests with these handles, and return their records by handle. Without any, return all."""
    found: dict[str, object] = {}
    for trace, cancel in running.items():
        # The request's ID is no handle, because clients may use one ID for several requests.
        handle = f"{id(trace)}-{trace.record.time}"
        if not trace.is_routine and (not handles or (handle in handles and cancel(None))):
            found[handle] = {**to_builtins(trace.copy_open_record()), "stage": trace.stage}
    return found


def describe_running(traces: Collection[RequestTrace]) -> RunningReport:
    groups = set()
    sampler = RecordSampler()
    silent: defaultdict[str, list[RequestRecord]] = defaultdict(list)
    by_key: dict[str, list[int]] = {}
    for trace in traces:
        record = trace.record
        if not trace.is_routine:
            counts = by_key.setdefault(record.key_name, [0, 0, 0])
            counts[:] = map(int.__add__, counts, (1, trace.stage in (QUEUED, WAITING), trace.output_tokens))
        if _is_silent(trace) and len(of_rank := silent[record.attempts[-1].rank]) < MAX_SILENT_STREAMS:
            of_rank.append(_copy_with_age(trace))
        groups.add(record.attempts[-1].group if record.attempts else "")
        if _is_compared(record):
            sampler.add(trace.copy_record())
    samples = [RecordSample(count=len(records), records=to_builtins(records)) for records in silent.values()]
    return RunningReport(groups=sorted(groups), compared=sampler.take_samples(), silent=samples, by_key=by_key)


def _is_silent(trace: RequestTrace) -> bool:
    is_sent = trace.record.is_stream and trace.stage in (PREFILL, SENT) and not trace.is_routine
    return is_sent and trace.age_s - trace.record.attempts[-1].began_s >= STALL_S


def _copy_with_age(trace: RequestTrace) -> RequestRecord:
    record = trace.copy_record()
    *earlier, last = record.attempts
    return replace(record, attempts=[*earlier, replace(last, duration_s=record.duration_s - last.began_s)])


def _is_compared(record: RequestRecord) -> bool:
    """Return whether an attempt runs after one that a rank has rejected or failed."""
    is_repeated = len(record.attempts) > 1 and record.attempts[-1].outcome == CANCELLED
    return is_repeated and any(attempt.outcome in _FAILURES for attempt in record.attempts)

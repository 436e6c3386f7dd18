"""Report the running inference requests.

An operator lists and cancels them. The daemon needs them because one may outlast the traffic check of a rollout.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

from yrnode.relay.protocol.messages import RunningReport
from yrnode.relay.protocol.outcome import AttemptOutcome
from yrnode.relay.protocol.request_record import CANCELLED, REJECTED, RequestRecord
from yrnode.relay.protocol.sample import RecordSampler

if TYPE_CHECKING:
    from yrnode.relay.request_trace import RequestTrace

CancelRequest = Callable[[], bool]
"""Ends a request with an error. Returns False if the request is ending already."""
_FAILURES = (REJECTED, AttemptOutcome.RANK_ERROR.name.lower())


def answer_operator(running: Mapping[RequestTrace, CancelRequest], handles: Collection[str]) -> dict[str, object]:
    """Cancel the requests with these handles, and return their records by handle. Without any, return all."""
    found: dict[str, object] = {}
    for trace, cancel in running.items():
        # The request's ID is no handle, because clients may use one ID for several requests.
        handle = f"{id(trace)}-{trace.record.time}"
        if not trace.is_routine and (not handles or (handle in handles and cancel())):
            record = trace.copy_open_record()
            found[handle] = {**vars(record), "attempts": list(map(vars, record.attempts)), "stage": trace.stage}
    return found


def describe_running(traces: Collection[RequestTrace]) -> RunningReport:
    groups = set()
    sampler = RecordSampler()
    for trace in traces:
        record = trace.record
        groups.add(record.attempts[-1].group if record.attempts else "")
        if _is_compared(record):
            sampler.add(trace.copy_record())
    return RunningReport(groups=sorted(groups), compared=sampler.take_samples())


def _is_compared(record: RequestRecord) -> bool:
    has_failed = any(attempt.outcome in _FAILURES for attempt in record.attempts)
    return has_failed and record.attempts[-1].outcome == CANCELLED

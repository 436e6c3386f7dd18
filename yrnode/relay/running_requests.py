"""Report the running inference requests to the daemon, because one may outlast the traffic check of a rollout."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from yrnode.relay.protocol.messages import RunningReport
from yrnode.relay.protocol.outcome import AttemptOutcome
from yrnode.relay.protocol.request_record import CANCELLED, REJECTED, RequestRecord
from yrnode.relay.protocol.sample import RecordSampler

if TYPE_CHECKING:
    from yrnode.relay.request_trace import RequestTrace

_FAILURES = (REJECTED, AttemptOutcome.RANK_ERROR.name.lower())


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

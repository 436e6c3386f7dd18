"""Sum the records of the access log into the clients' figures of the last hour. All times are on the wall clock."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import dropwhile, groupby

from yrnode.explain.status.traffic_history import split_into_steps
from yrnode.model.grouping import group_pairs
from yrnode.model.traffic import (
    FAILED_REQUESTS,
    STEP_S,
    STEPS,
    WINDOW_S,
    ClientTraffic,
    FailedRequest,
    Flow,
    RecentUsage,
    sum_by_key,
)
from yrnode.relay.protocol.latencies import BUCKETS, count_token_gaps, find_bucket, is_timed
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, RequestRecord, rate_failure
from yrnode.relay.protocol.token_usage import uses_tokens

HISTORY_S = STEPS * STEP_S
_NO_FLOW = Flow()
_NO_USAGE = RecentUsage()
_MIN_OUTPUT_S = 0.5


@dataclass
class LoggedTraffic:
    """Its size does not depend on the number of requests.

    The rates count a request at its end, and spread its tokens over the time of its output. Failed requests and the
    usage of keys count by their arrival, as in `yrnode requests`.
    """

    _seconds: dict[int, Flow] = field(default_factory=dict)
    _steps: dict[int, Flow] = field(default_factory=dict)
    _usage: dict[int, dict[str, RecentUsage]] = field(default_factory=dict)
    """By step, and by the name of the key."""
    _unlogged_steps: set[int] = field(default_factory=set)
    _failure_counts: Counter[int] = field(default_factory=Counter)
    """By the second of their arrival."""
    _failures: list[FailedRequest] = field(default_factory=list)
    """The latest ones of each severity. When the worst ones expire, others take their place."""

    def add_records(self, records: Iterable[RequestRecord], now: float) -> None:
        for second, found in groupby(records, key=lambda record: int(record.time + record.duration_s)):
            if second > now - HISTORY_S - STEP_S:
                self._add_second(second, list(found))
        self._forget_old_requests(now)

    def add_gap(self, since: float, until: float, now: float) -> None:
        """Record a time for which the log lacks requests."""
        first = int(max(since, now - HISTORY_S - STEP_S) // STEP_S)
        self._unlogged_steps.update(range(first, int(min(until, now) // STEP_S) + 1))

    def sum_traffic(self, now: float) -> ClientTraffic:
        recent = sum((flow for second, flow in self._seconds.items() if now - WINDOW_S < second <= now), _NO_FLOW)
        # The present step is incomplete, and therefore left out.
        newest = int(now // STEP_S) - 1
        numbers = dropwhile(lambda number: number not in self._steps, range(newest - STEPS + 1, newest + 1))
        history = [self._steps.get(number, _NO_FLOW) * (1 / STEP_S) for number in numbers]
        unlogged = sorted(newest - number for number in self._unlogged_steps if number <= newest)
        usage = sum_by_key(RecentUsage, self._usage.values())
        return ClientTraffic(recent * (1 / WINDOW_S), tuple(reversed(history)), tuple(unlogged), usage)

    def count_failures(self) -> int:
        return self._failure_counts.total()

    def list_failures(self) -> tuple[FailedRequest, ...]:
        return select_failed_requests(self._failures)

    def _add_second(self, second: int, records: list[RequestRecord]) -> None:
        flow = _sum_records(records)
        step = int(second // STEP_S)
        self._seconds[second] = self._seconds.get(second, _NO_FLOW) + flow
        self._steps[step] = self._steps.get(step, _NO_FLOW) + flow
        self._add_usage([each for each in records if uses_tokens(each.method, each.api, each.outcome, each.attempts)])
        if failed := [record for record in records if record.outcome not in (COMPLETED, CANCELLED)]:
            self._failure_counts.update(int(record.time) for record in failed)
            known = (*self._failures, *map(_summarize_request, failed))
            by_severity = group_pairs((rate_failure(each.outcome, each.status), each) for each in known)
            self._failures = [each for found in by_severity.values() for each in select_failed_requests(found)]

    def _add_usage(self, records: list[RequestRecord]) -> None:
        tokens_by_step: defaultdict[int, float] = defaultdict(float)
        for record in records:
            tokens = record.completion_tokens or 0
            by_key = self._usage.setdefault(int(record.time // STEP_S), {})
            known = by_key.get(record.key_name, _NO_USAGE)
            by_key[record.key_name] = RecentUsage(
                known.requests + 1,
                known.prompt_tokens + (record.prompt_tokens or 0),
                known.completion_tokens + tokens,
            )
            end = record.time + record.duration_s
            output_s = max(record.duration_s - (record.ttft_s or 0.0), _MIN_OUTPUT_S)
            for number, seconds in split_into_steps(end - output_s, end):
                tokens_by_step[number] += tokens * seconds / output_s
        for number, total in tokens_by_step.items():
            self._steps[number] = self._steps.get(number, _NO_FLOW) + Flow(tokens=total)

    def _forget_old_requests(self, now: float) -> None:
        since = now - HISTORY_S
        first_step = int(since // STEP_S)
        self._seconds = {second: flow for second, flow in self._seconds.items() if second > now - WINDOW_S}
        self._steps = {number: flow for number, flow in self._steps.items() if number >= first_step}
        self._usage = {number: by_key for number, by_key in self._usage.items() if number >= first_step}
        self._unlogged_steps = {number for number in self._unlogged_steps if number >= first_step}
        self._failure_counts = Counter({at: count for at, count in self._failure_counts.items() if at >= int(since)})
        self._failures = [request for request in self._failures if request.time >= since]


def select_failed_requests(requests: Iterable[FailedRequest]) -> tuple[FailedRequest, ...]:
    """Select those that `yrnode requests` lists: the worst first, and then the newest."""
    ordered = sorted(requests, key=lambda each: (rate_failure(each.outcome, each.status), each.time), reverse=True)
    return tuple(ordered[:FAILED_REQUESTS])


def _sum_records(records: list[RequestRecord]) -> Flow:
    timed = list(filter(is_timed, records))
    completed = [record for record in timed if record.outcome == COMPLETED]
    gaps = list(map(count_token_gaps, completed))
    buckets = Counter(find_bucket(record.ttft_s) for record in timed if record.ttft_s is not None)
    # The bucket below gives each one its lower bound.
    positions = {*buckets, *(position - 1 for position in buckets if position)}
    return Flow(
        requests=len(completed),
        errors=sum(record.is_error for record in records),
        token_gaps=sum(count for count, _ in gaps),
        token_gaps_s=sum(seconds for _, seconds in gaps),
        first_tokens={BUCKETS[position]: buckets[position] for position in positions},
        duration_s=sum(record.duration_s for record in completed),
        wait_s=sum(record.wait_s for record in completed),
    )


def _summarize_request(record: RequestRecord) -> FailedRequest:
    last = record.attempts[-1] if record.attempts else None
    return FailedRequest(
        id=record.id,
        time=record.time,
        api=record.api,
        model=record.model,
        status=record.status,
        outcome=record.outcome,
        code=record.code,
        rank=(last.rank or last.group) if last else "",
        duration_s=record.duration_s,
        key_name=record.key_name,
    )

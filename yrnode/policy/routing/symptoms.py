"""List the attempts that a rank has rejected, failed, broken or left without a response, whatever the cause.

A retry may have hidden them from their clients.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum

from yrnode.model.message import Message
from yrnode.policy.routing.like_requests import Work
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.policy.routing.rejections import Rejection, describe_error
from yrnode.relay.protocol.outcome import AttemptOutcome
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, STALL_S, AttemptRecord

STALL_FACTOR = 10.0
"""A silent stream has stalled only if a like prompt has got its first token this many times as fast."""
OVERTAKEN_AFTER_S = 5.0
"""The order of two requests within this time shows nothing, because each has to be tokenized first."""
STALLED = Message(
    "a stream got no event, although the rank has answered later requests",
    "有一个流未收到任何事件，而该 rank 已响应了更晚的请求",
)

_NO_FAULTS = {
    *(AttemptOutcome.UNAVAILABLE, AttemptOutcome.BUSY, AttemptOutcome.PREEMPTED),  # a lack of room
    *(AttemptOutcome.REJECTED, AttemptOutcome.NOT_STORED, AttemptOutcome.REPLAY_REJECTED),  # due to the request
    *(AttemptOutcome.ROUTER_ERROR, AttemptOutcome.ROUTER_TIMEOUT),
    AttemptOutcome.ENGINE_DEAD,  # an incident
}
_FAULTS = {outcome.name.lower(): outcome for outcome in AttemptOutcome if outcome not in _NO_FAULTS}
"""The outcomes that count against a rank, by their names in records. A new one counts unless it is excused above."""


class SymptomKind(Enum):
    """Each value completes "the replica"."""

    REJECTS = Message("rejects requests at {} that another replica accepts", "的 {} 拒绝了其他副本能接受的请求")
    FAILS = Message("fails requests at {} while another replica serves", "的 {} 处理请求失败，而其他副本正常")
    BREAKS = Message(
        "has responses that stall or break at {}, so the relay prefers the others",
        "的 {} 响应停顿或中断，中继将优先使用其他副本",
    )


@dataclass(frozen=True)
class AttemptSymptom:
    """One such attempt. `accepted_by`: the other rank that has then accepted the request, if any."""

    kind: SymptomKind
    description: str
    request: SampledRequest
    attempt: AttemptRecord
    accepted_by: str = ""

    @property
    def identity(self) -> str:
        """A key that is equal for equal requests. If no rank has accepted it, its whole conversation counts once."""
        record = self.request.record
        if self.accepted_by:
            return record.digest or f"{record.conversation} {record.size}"
        return str(record.conversation or record.size)

    @property
    def occasion(self) -> object:
        """One hiccup of a rank fails many requests, so these count once in a second."""
        if self.kind is SymptomKind.REJECTS:
            return id(self.request)
        began_at = self.request.record.time + self.attempt.began_s
        return int(began_at if self.description == STALLED else began_at + self.attempt.duration_s)


def count_symptoms(symptoms: Iterable[AttemptSymptom]) -> int:
    """Count those that are independent of each other."""
    return len(set({each.occasion: each.identity for each in symptoms}.values()))


def convert_rejection(rejection: Rejection) -> AttemptSymptom:
    accepted_by = rejection.accepted.rank
    return AttemptSymptom(
        SymptomKind.REJECTS, rejection.description, rejection.request, rejection.rejected, accepted_by
    )


def list_faults(requests: Iterable[SampledRequest]) -> Iterator[AttemptSymptom]:
    """Yield the failed attempts. Behind a router, they name no rank."""
    for request in (each for each in requests if not each.record.is_ordinary):
        record = request.record
        accepted_by = record.attempts[-1].rank if record.attempts and record.outcome == COMPLETED else ""
        for attempt in record.attempts:
            if outcome := _FAULTS.get(attempt.outcome):
                is_error = outcome is AttemptOutcome.RANK_ERROR
                has_no_response = is_error or outcome is AttemptOutcome.UNACKNOWLEDGED
                kind = SymptomKind.FAILS if has_no_response else SymptomKind.BREAKS
                description = describe_error(attempt) if is_error else outcome.value
                yield AttemptSymptom(
                    kind, description, request, attempt, "" if accepted_by == attempt.rank else accepted_by
                )


def list_stalls(ended: Sequence[SampledRequest], silent: Iterable[SampledRequest]) -> Iterator[AttemptSymptom]:
    """Yield the streams that wait for their first event, or whose clients have given up, although the rank works.

    A busy rank serves its requests in order, and a long prompt takes long on every rank. Neither is a stall.
    """
    waited = [each for each in (*ended, *silent) if each.record.attempts and _is_silent(each)]
    attempts = (Work(each.record, attempt) for each in ended if waited for attempt in each.record.attempts)
    answered = [work for work in attempts if work.attempt.ttft_s is not None or work.is_complete]
    for request in waited:
        work = Work(request.record, request.record.attempts[-1])
        if any(_overtakes(other, work) for other in answered) and any(_is_far_faster(o, work) for o in answered):
            yield AttemptSymptom(SymptomKind.BREAKS, STALLED, request, work.attempt)


def _is_silent(request: SampledRequest) -> bool:
    last = request.record.attempts[-1]
    has_waited = last.outcome == CANCELLED and last.ttft_s is None and last.duration_s >= STALL_S
    return has_waited and request.record.is_stream and bool(last.rank)


def _compute_delay_s(work: Work) -> float:
    """Return the time until the first output, which is the whole response without a stream."""
    return work.attempt.duration_s if work.attempt.ttft_s is None else work.attempt.ttft_s


def _overtakes(other: Work, silent: Work) -> bool:
    has_same_ranks = (other.attempt.rank, other.attempt.prefill) == (silent.attempt.rank, silent.attempt.prefill)
    is_later = other.began_at >= silent.began_at + OVERTAKEN_AFTER_S
    return has_same_ranks and is_later and other.began_at + _compute_delay_s(other) < silent.ended_at


def _is_far_faster(other: Work, silent: Work) -> bool:
    is_like = other.request.model == silent.request.model and other.request.api == silent.request.api
    has_like_prompt = 2 * (other.request.size - other.attempt.cached_size) >= silent.request.size
    return is_like and has_like_prompt and STALL_FACTOR * _compute_delay_s(other) <= silent.attempt.duration_s

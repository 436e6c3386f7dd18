"""The rule for symptoms: a few of one kind on a rank or a group, beside a sibling without them, are a problem."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts
from yrnode.model.grouping import group_pairs
from yrnode.model.message import Message
from yrnode.model.text import shorten_names
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.avoidance import ReplicaEvidence, ReplicaFinding
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.policy.routing.rejecting_settings import list_unexplained_rejections
from yrnode.policy.routing.rejections import MIN_LEAD, MIN_PROOF, NOT_FOUND, RANK_ERROR
from yrnode.policy.routing.symptoms import (
    AttemptSymptom,
    SymptomKind,
    convert_rejection,
    count_symptoms,
    list_faults,
    list_stalls,
)
from yrnode.relay.protocol.request_record import COMPLETED, AttemptRecord

MIN_SUCCESSES = 5
QUIET_S = 30.0
"""A rank has recovered with `MIN_SUCCESSES` and this time after its last symptom."""


@dataclass(frozen=True)
class _Success:
    """The part of one rank in a good attempt. With prefill and decode, `partner` is the rank of the other stage."""

    rank: str
    partner: str
    request: SampledRequest


@dataclass(frozen=True)
class _Failure:
    """The part of one rank in a symptom."""

    rank: str
    partner: str
    symptom: AttemptSymptom

    @property
    def ended_at(self) -> float:
        return self.symptom.request.ended_at


def find_failing_ranks(evidence: ReplicaEvidence) -> Iterator[ReplicaFinding]:
    """Find the groups that have such ranks. None of them restarts for it."""
    symptoms = [
        *map(convert_rejection, list_unexplained_rejections(evidence)),
        *list_faults(evidence.requests),
        *list_stalls(evidence.requests, evidence.silent_requests),
    ]
    if not symptoms:
        return
    facts = evidence.facts
    successes = group_pairs((each.rank, each) for each in _list_successes(evidence))
    failures = ((symptom.description, each) for symptom in symptoms for each in _charge_ranks(symptom, facts))
    proven: list[_Failure] = []
    for like in group_pairs(failures).values():
        # A fault of a whole group may show only a few times on each of its ranks.
        for name_subject in (str, _name_group):
            proven += _select_proven(like, successes, name_subject, facts)
    proven.sort(key=lambda each: each.ended_at)
    by_finding = group_pairs(((_name_group(each.rank), _choose_reason(each.symptom)), each) for each in proven)
    for (group, reason), own in by_finding.items():
        by_rank = group_pairs((each.rank, each) for each in own)
        ranks = sorted(rank for rank in by_rank if _is_failing(by_rank[rank], successes.get(rank, ()), facts.now))
        if ranks:
            last = [each.symptom for each in own if each.rank in ranks][-1]
            message = last.kind.value.format(shorten_names(ranks))
            yield ReplicaFinding(group, Cause(reason, message, _describe_symptom(last), group), tuple(ranks))


def _name_group(rank: str) -> str:
    return rank.split("/")[1]


def _list_stages(attempt: AttemptRecord) -> list[tuple[str, str]]:
    """List each rank of the attempt with its partner."""
    return [pair for pair in ((attempt.rank, attempt.prefill), (attempt.prefill, attempt.rank)) if pair[0]]


def _list_successes(evidence: ReplicaEvidence) -> Iterator[_Success]:
    for request in evidence.requests:
        for attempt in (each for each in request.record.attempts if each.outcome == COMPLETED):
            yield from (_Success(rank, partner, request) for rank, partner in _list_stages(attempt))


def _charge_ranks(symptom: AttemptSymptom, facts: Facts) -> Iterator[_Failure]:
    """Charge the symptom to each rank of its attempt that has not restarted since.

    Decode reports a failed transfer for a fault of prefill too. Only the siblings show which of them it is.
    """
    attempt = symptom.attempt
    for rank, partner in _list_stages(attempt):
        record = get_group_record(_name_group(rank), facts)
        if record is None:
            continue
        if rank == attempt.rank:
            is_current = attempt.generation == record.generation
        else:
            # A record has no generation of prefill, and a rejection by prefill names it as its rank.
            is_later = not record.began_at or facts.to_monotonic(record.began_at) < symptom.request.ended_at
            is_current = is_later and symptom.kind is not SymptomKind.REJECTS
        if is_current:
            yield _Failure(rank, "" if symptom.kind is SymptomKind.REJECTS else partner, symptom)


def _select_proven(
    failures: Sequence[_Failure],
    successes: Mapping[str, Sequence[_Success]],
    name_subject: Callable[[str], str],
    facts: Facts,
) -> Iterator[_Failure]:
    """Yield the failures of the subjects that have far more than their siblings. Subjects are ranks or groups."""
    failed = group_pairs((name_subject(each.rank), each) for each in failures)
    counts = {subject: count_symptoms(each.symptom for each in own) for subject, own in failed.items()}
    for subject, own in failed.items():
        if counts[subject] < MIN_PROOF:
            continue
        pool = facts.router_layout.get_pool(_name_group(own[0].rank))
        is_comparable = partial(_is_comparable, pool=pool, partners={each.partner for each in own})
        served: defaultdict[str, float] = defaultdict(float)
        for success in filter(is_comparable, chain(*successes.values())):
            served[name_subject(success.rank)] += success.request.weight
        own_requests = served.pop(subject, 0.0) + sum(each.symptom.request.weight for each in own)
        siblings = {*served, *(name_subject(each.rank) for each in failures if is_comparable(each))} - {subject}
        healthy = [other for other in served if MIN_LEAD * counts.get(other, 0) <= counts[subject]]
        # A sibling with few requests may lack a rare error by chance, unless it has accepted those very requests.
        expected = counts[subject] * sum(served[other] for other in healthy) / own_requests
        saved = count_symptoms(each.symptom for each in own if each.symptom.accepted_by)
        if healthy and 2 * len(healthy) >= len(siblings) and (expected >= MIN_LEAD or saved >= MIN_PROOF):
            yield from own


def _is_comparable(other: _Success | _Failure, pool: Collection[str], partners: Collection[str]) -> bool:
    """Whether the attempt was at a rank of the pool, with the same rank for its other stage."""
    return _name_group(other.rank) in pool and ("" in partners or other.partner in partners)


def _is_failing(failures: Sequence[_Failure], successes: Collection[_Success], now: float) -> bool:
    """Whether a rank has not recovered, and is not reported otherwise. Its `failures` are in order."""
    has_only_errors = all(each.symptom.attempt.outcome == RANK_ERROR for each in failures)
    if has_only_errors and not any(each.request.ended_at > failures[0].ended_at for each in successes):
        # Its own node reports a rank that gives nothing but errors, as not answering.
        return False
    last_at = failures[-1].ended_at
    return now - last_at < QUIET_S or sum(each.request.ended_at > last_at for each in successes) < MIN_SUCCESSES


def _choose_reason(symptom: AttemptSymptom) -> Reason:
    return Reason.POOR_RESPONSES if symptom.kind is SymptomKind.BREAKS else Reason.REJECTING_REPLICA


def _describe_symptom(symptom: AttemptSymptom) -> str:
    detail = Message("{}; last request {}", "{}；最近的请求：{}", symptom.description, symptom.request.record.id)
    if symptom.accepted_by:
        detail += Message(", accepted by {}", "，{} 已接受该请求", symptom.accepted_by)
    if symptom.attempt.status == NOT_FOUND:
        detail += Message("; another server may listen on the rank's port", "；该 rank 的端口可能被其他服务监听")
    return detail

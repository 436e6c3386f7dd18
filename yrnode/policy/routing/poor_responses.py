"""Find the replicas whose responses are slow, empty or short, and keep each finding until they recover.

A group is compared with the equal groups of its pool, and a rank with the equal ranks of its group. No setting
explains empty responses, so for these all groups of a pool count as equal.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, product

from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.grouping import group_pairs
from yrnode.model.message import Message, join_messages
from yrnode.policy.routing.avoidance import ReplicaEvidence, ReplicaFinding, get_generation
from yrnode.policy.routing.recent_requests import EVIDENCE_S, KEPT_RECORDS, MIN_SPAN_S, SampledRequest, thin_out
from yrnode.policy.routing.response_comparison import Difference, Flaw, compare_responses, has_recovered
from yrnode.relay.protocol.request_record import RequestRecord

RECORDS_PER_ROUND = 8
"""The records taken from each rank in a round, so that those kept span enough time at any rate."""
MIN_COMPARED_RECORDS = 20
COMPARISONS_PER_ROUND = 2
"""Each takes some milliseconds of the event loop."""
COMPARISON_PERIOD_S = 8.0
"""A subject with a difference that is not yet clear is compared in every round."""


@dataclass(frozen=True)
class _Subject:
    """A group or a rank, with the ranks of each of its equals by name."""

    name: str
    group: str
    ranks: Sequence[str]
    alike: Mapping[str, Sequence[str]]
    """The subject and its equals, which all share this mapping. A copy for each would grow with their square."""
    replicas: Mapping[str, Sequence[str]]
    """The same, with the replicas that differ on purpose."""

    def list_comparisons(self) -> list[tuple[Collection[Flaw], Mapping[str, Sequence[str]]]]:
        """List the flaws, with the replicas that are their reference."""
        equals = {name: ranks for name, ranks in self.alike.items() if name != self.name}
        unequals = {name: ranks for name, ranks in self.replicas.items() if name not in self.alike}
        if not unequals:
            return [(list(Flaw), equals)]
        others = [flaw for flaw in Flaw if flaw is not Flaw.EMPTY]
        return [([Flaw.EMPTY], equals | unequals), (others, equals)]


@dataclass
class _Verdict:
    """What is known about one instance of a subject. Times are monotonic seconds."""

    group: str
    generation: int
    since: float = -math.inf
    """Only later requests count: those after its start, its finding, or its recovery."""
    compared_at: float = -math.inf
    is_suspected: bool = False
    difference: Difference | None = None
    lost_hits: Difference | None = None
    """The cause of a slow `difference`, if it is the prefix cache."""
    detail: str = ""


@dataclass
class PoorResponseFinder:
    """A `ReplicaFinder`. It compares only the requests for which the relay has chosen the rank."""

    _requests: dict[str, deque[SampledRequest]] = field(default_factory=dict)
    """The kept requests of each rank."""
    _verdicts: dict[str, _Verdict] = field(default_factory=dict)
    _read_at: float = -math.inf

    def __call__(self, evidence: ReplicaEvidence) -> list[ReplicaFinding]:
        now = evidence.facts.now
        self._keep_requests(evidence.requests, now)
        subjects = list(_list_subjects(evidence)) if self._requests else []
        self._verdicts = {subject.name: self._renew_verdict(subject, evidence) for subject in subjects}
        due = [subject for subject in subjects if self._is_due(subject, now)]
        due.sort(key=lambda subject: self._verdicts[subject.name].compared_at)
        for subject in due[:COMPARISONS_PER_ROUND]:
            self._examine(subject, now)
        return list(_describe_verdicts(self._verdicts))

    def _keep_requests(self, requests: Iterable[SampledRequest], now: float) -> None:
        new = [each for each in requests if each.ended_at > self._read_at]
        self._read_at = max((each.ended_at for each in new), default=self._read_at)
        for rank, found in group_pairs((rank, each) for each in new for rank in _list_ranks(each.record)).items():
            by_time = sorted(found, key=lambda each: each.record.time)
            kept = self._requests.setdefault(rank, deque(maxlen=KEPT_RECORDS))
            kept.extend(thin_out(by_time, RECORDS_PER_ROUND))
        for rank, kept in list(self._requests.items()):
            while kept and now - kept[0].ended_at > EVIDENCE_S:
                kept.popleft()
            if not kept:
                del self._requests[rank]

    def _renew_verdict(self, subject: _Subject, evidence: ReplicaEvidence) -> _Verdict:
        generation = get_generation(subject.group, evidence.facts)
        verdict = self._verdicts.get(subject.name) or _Verdict(subject.group, generation)
        if verdict.generation == generation:
            return verdict
        return _Verdict(subject.group, generation, since=evidence.facts.now)

    def _is_due(self, subject: _Subject, now: float) -> bool:
        verdict = self._verdicts[subject.name]
        if now - verdict.compared_at < COMPARISON_PERIOD_S and not verdict.is_suspected:
            return False
        newest = (self._requests[rank][-1] for rank in subject.ranks if rank in self._requests)
        return verdict.difference is not None or any(each.ended_at > verdict.compared_at for each in newest)

    def _examine(self, subject: _Subject, now: float) -> None:
        verdict = self._verdicts[subject.name]
        verdict.compared_at = now
        verdict.is_suspected = False
        for flaws, replicas in subject.list_comparisons():
            self._compare(subject, flaws, replicas, now)

    def _compare(
        self, subject: _Subject, flaws: Collection[Flaw], replicas: Mapping[str, Sequence[str]], now: float
    ) -> None:
        verdict = self._verdicts[subject.name]
        own = self._select_records(subject.ranks, verdict.since)
        equals = {name: ranks for name, ranks in replicas.items() if not self._has_poor_output(name)}
        reference = self._select_reference(subject, own, chain(*equals.values()))
        if found := verdict.difference:
            is_old = now - verdict.since > EVIDENCE_S
            if found.flaw in flaws and has_recovered(found, own, reference, accepts_few=is_old):
                verdict.difference = None
                verdict.since = now
            return
        differences = [each for each in compare_responses(own, reference, is_concurrent=True) if each.flaw in flaws]
        # Lost hits alone harm no client, but they explain a slow replica.
        lost_hits = next((each for each in differences if each.flaw is Flaw.HITS), None)
        differences = [each for each in differences if each is not lost_hits]
        verdict.is_suspected |= any(not difference.is_clear for difference in differences)
        for difference in differences:
            if difference.is_clear and self._is_own_flaw(difference.flaw, subject, equals.values()):
                verdict.is_suspected = False
                verdict.difference = difference
                verdict.lost_hits = lost_hits if difference.flaw.is_slowness else None
                baseline = Message(
                    "on {}", "{} 上", next(iter(equals)) if len(equals) == 1 else Message("the others", "其他副本")
                )
                verdict.detail = join_messages(
                    "; ", (each.describe(baseline) for each in (verdict.lost_hits, difference) if each)
                )
                verdict.since = now
                return

    def _has_poor_output(self, name: str) -> bool:
        """Whether the replica's responses have another flaw than slowness.

        It may be fast only because it does less work.
        """
        difference = self._verdicts[name].difference
        return difference is not None and not difference.flaw.is_slowness

    def _is_own_flaw(self, flaw: Flaw, subject: _Subject, equals: Collection[Sequence[str]]) -> bool:
        """Return False if a clear difference may be due to something else than the subject as a whole."""
        since = self._verdicts[subject.name].since
        own = self._select_records(subject.ranks, since)
        if own[0].attempts[0].prefill in subject.ranks and flaw is not Flaw.TTFT:
            # Decode has the rest of the response.
            return False
        # A single rank of a group may be at fault, or the responses of a single other replica may be too long.
        middle = len(subject.ranks) // 2
        halves = [self._select_records(ranks, since) for ranks in (subject.ranks[:middle], subject.ranks[middle:])]
        others = equals if flaw is Flaw.SHORTER else [list(chain(*equals))]
        references = [self._select_reference(subject, own, ranks) for ranks in others]
        parts = product(filter(None, halves), filter(None, references))
        return all(flaw in (each.flaw for each in compare_responses(*part, is_concurrent=True)) for part in parts)

    def _select_reference(
        self, subject: _Subject, own: Sequence[RequestRecord], ranks: Iterable[str]
    ) -> list[RequestRecord]:
        """Return the records of other ranks with which the subject's own are compared.

        With prefill and decode, a request is comparable only if the other stage has the same ranks.
        """
        ranks = set(ranks)
        allowed = ranks.union(rank for record in own for rank in _list_ranks(record)) - set(subject.ranks)
        began_at = min((record.time for record in own), default=math.inf) - COMPARISON_PERIOD_S
        found = (each.record for rank in sorted(ranks) for each in self._requests.get(rank, ()))
        like = [record for record in found if record.time >= began_at and allowed.issuperset(_list_ranks(record))]
        return thin_out(like, 2 * KEPT_RECORDS)

    def _select_records(self, ranks: Sequence[str], since: float) -> list[RequestRecord]:
        """Return the newest records, in equal shares of the ranks. At a high rate, they spread over `MIN_SPAN_S`."""
        selected: list[RequestRecord] = []
        share = math.ceil(KEPT_RECORDS / max(1, len(ranks)))
        for rank in ranks:
            kept = [each for each in self._requests.get(rank, ()) if each.ended_at > since]
            recent = [each for each in kept if kept[-1].ended_at - each.ended_at < MIN_SPAN_S]
            selected += thin_out([each.record for each in max(recent, kept[-share:], key=len)], share)
        return selected


def list_recorded_groups(evidence: ReplicaEvidence) -> tuple[str, ...]:
    """List the groups whose speed the records compare with an equal, so that vLLM's metrics are not compared too."""
    attempts = (attempt for each in evidence.requests for attempt in each.record.attempts[:1])
    counts = Counter(attempt.group for attempt in attempts if attempt.rank)
    recorded = {group for group, count in counts.items() if count >= MIN_COMPARED_RECORDS}
    subjects = (each for each in _list_subjects(evidence) if each.name in recorded)
    return tuple(each.name for each in subjects if any(name != each.name and name in each.alike for name in recorded))


def _list_ranks(record: RequestRecord) -> list[str]:
    """List the ranks of the first attempt."""
    return [rank for attempt in record.attempts[:1] for rank in (attempt.rank, attempt.prefill) if rank]


def _list_subjects(evidence: ReplicaEvidence) -> Iterator[_Subject]:
    settings = evidence.speed_settings
    for pool in evidence.facts.router_layout.pools:
        groups = {name: settings[name] for name in pool if name in settings}
        texts = {name: tuple(sorted(ranks.values())) for name, ranks in groups.items()}
        yield from _list_replicas({name: list(ranks) for name, ranks in groups.items()}, texts)
        for name, ranks in groups.items():
            yield from _list_replicas({rank: [rank] for rank in ranks}, ranks, name)


def _list_replicas(
    ranks: Mapping[str, Sequence[str]], settings: Mapping[str, Hashable], group: str = ""
) -> Iterator[_Subject]:
    """Yield each replica with those that it can be compared with.

    `ranks` and `settings`: those of each replica. Without `group`, the replicas are groups.
    """
    by_settings = group_pairs((settings[name], (name, own)) for name, own in ranks.items())
    alike = {key: dict(pairs) for key, pairs in by_settings.items()}
    for name in ranks if len(ranks) > 1 else ():
        yield _Subject(name, group or name, ranks[name], alike[settings[name]], ranks)


def _describe_verdicts(verdicts: Mapping[str, _Verdict]) -> Iterator[ReplicaFinding]:
    """Yield the findings about the replicas at fault.

    A group has one finding of each reason. It names the first subject, and avoids all of them.
    """
    blamed = (
        ((verdict.group, verdict.difference.flaw.is_slowness), (name, verdict.difference.flaw))
        for name, verdict in verdicts.items()
        if verdict.difference
    )
    for (group, is_slow), subjects in group_pairs(blamed).items():
        first, flaw = subjects[0]
        # Shorter responses may be the right ones.
        avoided = tuple(name for name, each in subjects if each is not Flaw.SHORTER)
        place = "" if first == group else Message(" at {}", "（{}）", first)
        reaction = Message(", so the relay prefers the others", "，中继将优先使用其他副本") if avoided else ""
        reason = Reason.SLOW_REPLICA if is_slow else Reason.POOR_RESPONSES
        explanation = (
            Message(" because it has {}", "，原因是{}", Flaw.HITS.value) if verdicts[first].lost_hits else ""
        )
        variant = Variant.LOST_HITS if is_slow and (flaw is Flaw.HITS or verdicts[first].lost_hits) else None
        message = Message("has {}{}{}{}", "{}{}{}{}", flaw.value, place, explanation, reaction)
        cause = Cause(reason, message, verdicts[first].detail, group, variant=variant)
        yield ReplicaFinding(group, cause, avoided)

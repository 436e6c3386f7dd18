"""Find in the records of a relay what an updated group does worse than before its update.

Its replicas show what the previous revision would do with the present requests. But replicas may differ on purpose,
so whatever the group's previous settings or its previous generation explain is not due to the update.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from yrnode.model.grouping import group_pairs
from yrnode.model.traffic_check import PROOF_REQUESTS, NewError, ResponseChange, TrafficEvidence
from yrnode.model.units import parse_model_length
from yrnode.policy.routing.recent_requests import EVIDENCE_S, KEPT_RECORDS, RunningRequests, SampledRequest, thin_out
from yrnode.policy.routing.rejections import (
    ADAPTERS,
    MIN_LEAD,
    MIN_PROOF,
    RANK_ERROR,
    Rejection,
    Settings,
    count_different,
    has_lead,
    identify_requests,
    list_explanations,
    list_rejections,
)
from yrnode.policy.routing.response_comparison import Difference, Flaw, compare_responses, has_recovered
from yrnode.policy.routing.symptoms import SymptomKind, count_symptoms, list_faults
from yrnode.relay.protocol.request_record import COMPLETED, REJECTED, AttemptRecord, RequestRecord

CONTEXT_LIMIT = "max-model-len"
LIMITS = (CONTEXT_LIMIT, "max-logprobs", "limit-mm-per-prompt")
VALIDATION_S = 3.0
"""A replica rejects an invalid request within this time, so a flood of them does not prolong a check."""
_LENGTH_FLAWS = (Flaw.SHORTER, Flaw.TRUNCATED)

_Filter = Callable[[RequestRecord, AttemptRecord], bool]


@dataclass(frozen=True)
class GroupUpdate:
    """An updated group, and what it is compared with. Its settings are those that decide what a rank accepts."""

    name: str
    started_at: float
    """The wall time at which its generation has started."""
    before: Settings
    after: Settings
    old_replicas: Mapping[str, Settings]
    generations: Mapping[str, int]
    """The present ones of the group and of all its replicas."""
    models: Collection[str] = ()
    """The names of its models and adapters in the cluster file."""
    was_as_fast: bool = True
    """Whether it had the same settings for speed as all its old replicas."""
    reads_only_errors: bool = False
    """An earlier step has compared its responses."""

    @cached_property
    def lowered_limits(self) -> list[str]:
        return [flag for flag in LIMITS if _is_lowered(self.before.get(flag), self.after.get(flag))]


def _is_lowered(before: object, after: object) -> bool:
    """Whether a limit may have been lowered.

    A limit that was not stated, or that is a mapping, may have been higher.
    """
    if str(after).startswith("{"):
        return after != before
    old, new = parse_model_length(before), parse_model_length(after)
    return new is not None and (old is None or new < old)


class RelayRecords:
    """The inference requests of a relay, sorted by group once for all updates."""

    def __init__(self, requests: Iterable[SampledRequest], running: RunningRequests) -> None:
        """Index the requests and their rejections by group.

        `requests`: the latest ended ones, oldest first. Of the running ones, only the rejections count.
        """
        self.running = running
        self.requests = [request for request in requests if request.record.is_inference]
        firsts = ((request, first) for request in self.requests for first in request.record.attempts[:1])
        self.by_group = group_pairs((name, request) for request, first in firsts for name in _list_groups(first))
        rejections = list_rejections([*self.requests, *running.compared])
        self.rejections = group_pairs((name, each) for each in rejections for name in _list_groups(each.rejected))

    @cached_property
    def if_accepted(self) -> RelayRecords:
        """The records as they will be if the running comparisons end with an acceptance."""
        compared = tuple(map(_assume_acceptance, self.running.compared))
        return RelayRecords(self.requests, replace(self.running, compared=compared))


def _assume_acceptance(request: SampledRequest) -> SampledRequest:
    record = request.record
    *earlier, last = record.attempts
    if record.duration_s - last.began_s < VALIDATION_S:
        return request
    attempts = [*earlier, replace(last, outcome=COMPLETED)]
    return replace(request, record=replace(record, outcome=COMPLETED, attempts=attempts))


def _list_groups(attempt: AttemptRecord) -> Collection[str]:
    return {attempt.group, attempt.prefill_group} if attempt.prefill else (attempt.group,)


def find_evidence(update: GroupUpdate, relay: RelayRecords, now: float) -> TrafficEvidence:
    """Return what one relay's records show about the updated group.

    The result lacks the number of requests, because the records are only a window.
    """
    records = _GroupRecords(update, relay)
    evidence = _compare_with_replicas(records, now) if update.old_replicas else _compare_with_past(records)
    pending = _count_pending(evidence, update, relay, now)
    return replace(evidence, quiet_s=_measure_quiet_s(update, relay, now), pending_requests=pending)


def _count_pending(evidence: TrafficEvidence, update: GroupUpdate, relay: RelayRecords, now: float) -> int:
    if not (update.old_replicas and relay.running.compared):
        return 0
    records = _GroupRecords(replace(update, reads_only_errors=True), relay.if_accepted)
    possible = {request for error in _compare_with_replicas(records, now).errors for request in error.requests}
    return len(possible.difference(*(error.requests for error in evidence.errors)))


def _measure_quiet_s(update: GroupUpdate, relay: RelayRecords, now: float) -> float | None:
    if not relay.running.groups.isdisjoint({"", *update.generations}):
        return 0.0
    last = next((each for each in reversed(relay.requests) if _may_be_for_pool(each.record, update)), None)
    return now - last.ended_at if last else None


@dataclass(frozen=True)
class _GroupRecords:
    """Tells the attempts of the updated group from those of its previous generation and of its replicas."""

    update: GroupUpdate
    relay: RelayRecords

    def is_present(self, record: RequestRecord, attempt: AttemptRecord) -> bool:
        if attempt.prefill_group == self.update.name:
            # A record has no generation of prefill.
            return record.time >= self.update.started_at
        return (attempt.group, attempt.generation) == (self.update.name, self.update.generations[self.update.name])

    def is_previous(self, record: RequestRecord, attempt: AttemptRecord) -> bool:
        return not self.is_present(record, attempt)

    def is_old(self, _: RequestRecord, attempt: AttemptRecord) -> bool:
        if attempt.prefill_group in self.update.old_replicas:
            return True
        is_current = attempt.generation == self.update.generations.get(attempt.group)
        return is_current and attempt.group in self.update.old_replicas

    def get_accepting_replica(self, rejection: Rejection) -> str:
        """Return the old replica that has accepted the request, or an empty string."""
        return next((name for name in _list_groups(rejection.accepted) if name in self.update.old_replicas), "")

    def select(self, group: str, is_chosen: _Filter) -> list[RequestRecord]:
        """Select by the first attempt."""
        records = (request.record for request in self.relay.by_group.get(group, ()))
        return [record for record in records if is_chosen(record, record.attempts[0])]

    def select_rejections(self, group: str, is_chosen: _Filter) -> list[Rejection]:
        rejections = self.relay.rejections.get(group, ())
        return [each for each in rejections if is_chosen(each.request.record, each.rejected)]

    @cached_property
    def present(self) -> list[RequestRecord]:
        return self.select(self.update.name, self.is_present)

    @cached_property
    def previous(self) -> list[RequestRecord]:
        return self.select(self.update.name, self.is_previous)

    @cached_property
    def old(self) -> list[list[RequestRecord]]:
        """The records of each old replica."""
        return [self.select(name, self.is_old) for name in self.update.old_replicas]


def _may_be_for_pool(record: RequestRecord, update: GroupUpdate) -> bool:
    """Whether the request may have been for the updated group's pool.

    A request has no group if a router has chosen the rank, or if no rank has got it.
    """
    groups = {name for attempt in record.attempts for name in _list_groups(attempt) if name}
    return not groups or not groups.isdisjoint(update.generations)


def _compare_with_replicas(records: _GroupRecords, now: float) -> TrafficEvidence:
    update = records.update
    own = filter(records.get_accepting_replica, records.select_rejections(update.name, records.is_present))
    by_text, limits = _separate_limits((each for each in own if not _is_intended(each, records)), update)
    usual = list(_list_usual_errors(records, now)) if by_text else []
    errors = []
    changes = []
    for text, like in by_text.items():
        elsewhere = _find_most(text, usual)
        if elsewhere and count_different(like) <= count_different(elsewhere):
            continue
        error = NewError(text, records.get_accepting_replica(like[-1]), tuple(identify_requests(like)))
        if doubt := _find_doubt(like, elsewhere, records):
            changes.append(ResponseChange(f"{error.describe()}; {doubt}"))
        else:
            errors.append(error)
    if not update.reads_only_errors:
        changes += [*_list_uncompared_errors(records), *_list_new_flaws(records)]
        changes += _list_new_breaks(records, records.old, "without the update")
        if update.before != update.after and all(each == update.after for each in update.old_replicas.values()):
            # An earlier command may have given the replicas the same fault.
            changes = changes or list(_compare_with_past(records).changes)
    return TrafficEvidence(has_baseline=True, errors=tuple(errors), changes=tuple(changes), exceeded_limits=limits)


def _separate_limits(
    failures: Iterable[Rejection], update: GroupUpdate
) -> tuple[dict[str, list[Rejection]], tuple[str, ...]]:
    """Return the unplanned failures by their description, and the lowered limits that explain the others."""
    by_text = group_pairs((failure.description, failure) for failure in failures)
    limits = {text: flag for text, like in by_text.items() for flag in like[0].flags if flag in update.lowered_limits}
    return {text: like for text, like in by_text.items() if text not in limits}, tuple(limits.values())


def _explain_by_past(rejection: Rejection, records: _GroupRecords) -> tuple[str, ...]:
    """List the settings for which the group may have failed the request before its update too."""
    update = records.update
    if any(update.before.get(flag) != update.after.get(flag) for flag in rejection.flags):
        return ()
    theirs = update.old_replicas[records.get_accepting_replica(rejection)]
    return list_explanations(rejection, update.before, theirs, update.models)


def _is_intended(rejection: Rejection, records: _GroupRecords) -> bool:
    """Whether its error names a setting in which the replicas have always differed."""
    return any(name in rejection.flags for name in _explain_by_past(rejection, records))


def _list_usual_errors(records: _GroupRecords, now: float) -> Iterator[list[Rejection]]:
    """List those of each old replica, and those of the previous generation if no replica stands for it."""
    update = records.update
    for name, theirs in update.old_replicas.items():
        recent = (e for e in records.select_rejections(name, records.is_old) if now - e.request.ended_at < EVIDENCE_S)
        yield [each for each in recent if all(theirs.get(flag) == update.before.get(flag) for flag in each.flags)]
    if any(theirs != update.before for theirs in update.old_replicas.values()):
        yield records.select_rejections(update.name, records.is_previous)


def _find_most(description: str, by_replica: Iterable[Iterable[Rejection]]) -> list[Rejection]:
    """Return the errors with this description of the replica that has most of them."""
    found = ([each for each in errors if each.description == description] for errors in by_replica)
    return max(found, key=count_different, default=[])


def _find_doubt(errors: Sequence[Rejection], elsewhere: Sequence[Rejection], records: _GroupRecords) -> str:
    """Return why the errors may not be due to the update, or an empty string."""
    if not has_lead(errors, elsewhere):
        return f"without the update, {count_different(elsewhere)} had this error too"
    explanations = [_explain_by_past(each, records) for each in errors]
    if all(names == (ADAPTERS,) for names in explanations):
        return f"its restart has dropped {ADAPTERS}"
    if all(explanations) and not records.previous:
        return f"it may have done so before, because it differs in {explanations[-1][0]}"
    return ""


def _list_uncompared_errors(records: _GroupRecords) -> Iterator[ResponseChange]:
    """Yield the new errors of requests that were not tried on another replica.

    The relay cannot try every request on another replica. Their clients may be at fault, so they prove nothing.
    """
    uncompared = (record for record in records.present if len(record.attempts) == 1)
    if any(records.old):
        changes, _ = _list_new_errors(uncompared, [*records.old, records.previous], records, "without the update")
        yield from (replace(change, is_clear=False) for change in changes)


def _list_new_flaws(records: _GroupRecords) -> Iterator[ResponseChange]:
    update = records.update
    reference = thin_out([record for each in records.old for record in each], 2 * KEPT_RECORDS)
    differences = _list_lasting_differences(records.present, reference, is_concurrent=True)
    if not differences:
        return
    was_equal = update.was_as_fast and all(settings == update.before for settings in update.old_replicas.values())
    if not was_equal or compare_responses(records.previous, reference):
        # It must also have become worse than it was itself.
        flaws = {difference.flaw for difference in compare_responses(records.present, records.previous)}
        differences = [difference for difference in differences if difference.flaw in flaws]
    baseline = "on the other replicas" if len(update.old_replicas) > 1 else f"on {next(iter(update.old_replicas))}"
    yield from (_describe_flaw(each, baseline, update) for each in differences)


def _list_lasting_differences(
    own: Sequence[RequestRecord], reference: Sequence[RequestRecord], *, is_concurrent: bool = False
) -> list[Difference]:
    """Leave out a slowdown that has ended, because a replica may have to warm up."""
    # A long response from the slow time may end among the newest ones.
    later = sorted(own, key=lambda record: record.time)[len(own) // 2 :]
    return [
        difference
        for difference in compare_responses(own, reference, is_concurrent=is_concurrent)
        if not (difference.flaw.is_slowness and has_recovered(difference, later, reference, accepts_few=False))
    ]


def _describe_flaw(difference: Difference, baseline: str, update: GroupUpdate) -> ResponseChange:
    """Describe a flaw of the responses. Shorter ones are no proof after a lower context limit, which causes them."""
    flaw = difference.flaw
    is_planned = flaw in _LENGTH_FLAWS and CONTEXT_LIMIT in update.lowered_limits
    text = f"has {flaw.value}: {difference.describe(baseline)}"
    return ResponseChange(text, difference.is_clear and not is_planned, flaw.is_slowness)


def _compare_with_past(records: _GroupRecords) -> TrafficEvidence:
    if not records.previous:
        return TrafficEvidence()
    update = records.update
    changes, limits = _list_new_errors(records.present, [records.previous], records, "before the update")
    if not update.reads_only_errors:
        differences = _list_lasting_differences(records.present, records.previous)
        changes += (_describe_flaw(each, "before the update", update) for each in differences)
        changes += _list_new_breaks(records, [records.previous], "before the update")
    return TrafficEvidence(has_baseline=True, changes=tuple(changes), exceeded_limits=limits)


def _list_new_errors(
    own: Iterable[RequestRecord], references: Sequence[Sequence[RequestRecord]], records: _GroupRecords, baseline: str
) -> tuple[list[ResponseChange], tuple[str, ...]]:
    """Return the errors that are far more frequent than in each reference, and the limits that explain others."""
    by_text, limits = _separate_limits(_list_failures(own), records.update)
    usual = list(map(_list_failures, references)) if by_text else []
    changes = []
    for text, like in by_text.items():
        elsewhere = _find_most(text, usual)
        if len(like) >= PROOF_REQUESTS and has_lead(like, elsewhere):
            figures = f"{len(like)} of its latest {len(records.present)} requests"
            count = sum(each.description == text for errors in usual for each in errors)
            others = f"{count or 'none'} of {sum(map(len, references))} {baseline}"
            changes.append(ResponseChange(f"fails {figures}, but {others}, with {text}", is_clear=True))
    return changes, limits


def _list_new_breaks(
    records: _GroupRecords, references: Sequence[Sequence[RequestRecord]], baseline: str
) -> Iterator[ResponseChange]:
    """Yield a change if far more responses stall or break than in each reference."""
    own = _count_breaks(records.present)
    usual = max(map(_count_breaks, references))
    if any(references) and own >= max(MIN_PROOF, MIN_LEAD * usual):
        figures = f"{own} of its latest {len(records.present)} requests, but {usual or 'none'} {baseline}"
        yield ResponseChange(f"has responses that stall or break: {figures}", is_clear=True)


def _count_breaks(records: Iterable[RequestRecord]) -> int:
    """Count those of the first attempts."""
    faults = list_faults(SampledRequest(record, 0.0) for record in records)
    firsts = (each for each in faults if each.attempt is each.request.record.attempts[0])
    return count_symptoms(each for each in firsts if each.kind is SymptomKind.BREAKS)


def _list_failures(records: Iterable[RequestRecord]) -> list[Rejection]:
    """Return the failed first attempts as rejections.

    No other replica may have accepted them, so the failed attempt stands for both.
    """
    firsts = ((record, record.attempts[0]) for record in records)
    failed = ((record, first) for record, first in firsts if first.outcome in (REJECTED, RANK_ERROR))
    return [Rejection(SampledRequest(record, 0.0), first, first) for record, first in failed]

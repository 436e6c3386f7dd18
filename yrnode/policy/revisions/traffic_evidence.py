"""Find in the records of a relay what an updated group does worse than before its update.

Its replicas show what the previous revision would do with the present requests. But replicas may differ on purpose,
so whatever the group's previous settings or its previous generation explain is not due to the update.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from yrnode.model.grouping import group_pairs
from yrnode.model.traffic_check import PROOF_REQUESTS, NewError, ResponseChange, TrafficEvidence
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.policy.routing.rejections import Rejection, list_rejections
from yrnode.policy.routing.response_comparison import Difference, Flaw, compare_responses, has_recovered
from yrnode.relay.outcome import AttemptOutcome
from yrnode.relay.records.record import COMPLETED, REJECTED, AttemptRecord, RequestRecord

CONTEXT_LIMIT = "max-model-len"
LIMITS = (CONTEXT_LIMIT, "max-logprobs", "limit-mm-per-prompt")
_STATED_LIMIT = re.compile(r"[0-9{]")
"""A number or a mapping, unlike a value such as `auto`."""
_RANK_ERROR = AttemptOutcome.RANK_ERROR.name.lower()
"""Unlike overload or the death of an engine, it is the response of a working rank to one request."""
_SERVER_ERROR = 500
_LENGTH_FLAWS = (Flaw.SHORTER, Flaw.TRUNCATED)

Settings = Mapping[str, object]


@dataclass(frozen=True)
class GroupUpdate:
    """An updated group, and what it is compared with."""

    name: str
    started_at: float
    """The wall time at which its generation has started."""
    before: Settings
    after: Settings
    old_replicas: Mapping[str, Settings]
    generations: Mapping[str, int]
    """The present ones of the group and of all its replicas."""

    @property
    def changed_limits(self) -> list[str]:
        """Those that the plan shows with a new value. If that rejects requests, the operator has lowered it."""
        limits = (flag for flag in LIMITS if _STATED_LIMIT.match(str(self.after.get(flag))))
        return [flag for flag in limits if self.after[flag] != self.before.get(flag)]


def find_evidence(update: GroupUpdate, requests: Sequence[SampledRequest], now: float) -> TrafficEvidence:
    """`requests`: the latest ones, oldest first. The result lacks their number, because these are only a window."""
    records = _GroupRecords(update, [request for request in requests if request.record.is_inference])
    evidence = _compare_with_replicas(records) if update.old_replicas else _compare_with_past(records)
    ends = [request.ended_at for request in records.requests if _may_be_for_pool(request.record, update)]
    return replace(evidence, quiet_s=now - ends[-1] if ends else None)


@dataclass(frozen=True)
class _GroupRecords:
    """Tells the attempts of the updated group from those of its previous generation and of its replicas."""

    update: GroupUpdate
    requests: Sequence[SampledRequest]

    def is_present(self, record: RequestRecord, attempt: AttemptRecord) -> bool:
        if attempt.prefill_group == self.update.name:
            # A record has no generation of prefill.
            return record.time >= self.update.started_at
        return (attempt.group, attempt.generation) == (self.update.name, self.update.generations[self.update.name])

    def is_previous(self, record: RequestRecord, attempt: AttemptRecord) -> bool:
        is_own = self.update.name in (attempt.group, attempt.prefill_group)
        return is_own and not self.is_present(record, attempt)

    def is_old(self, _: RequestRecord, attempt: AttemptRecord) -> bool:
        return bool(self.get_old_replica(attempt))

    def get_old_replica(self, attempt: AttemptRecord) -> str:
        if attempt.prefill_group in self.update.old_replicas:
            return attempt.prefill_group
        is_current = attempt.generation == self.update.generations.get(attempt.group)
        return attempt.group if is_current and attempt.group in self.update.old_replicas else ""

    def select(self, is_chosen: Callable[[RequestRecord, AttemptRecord], bool]) -> list[RequestRecord]:
        """Select by the first attempt."""
        records = (request.record for request in self.requests)
        return [record for record in records if record.attempts and is_chosen(record, record.attempts[0])]

    @cached_property
    def present(self) -> list[RequestRecord]:
        return self.select(self.is_present)

    @cached_property
    def previous(self) -> list[RequestRecord]:
        return self.select(self.is_previous)


def _may_be_for_pool(record: RequestRecord, update: GroupUpdate) -> bool:
    """A request has no group if a router has chosen the rank, or if no rank has got it."""
    groups = {name for attempt in record.attempts for name in (attempt.group, attempt.prefill_group) if name}
    return not groups or not groups.isdisjoint(update.generations)


def _compare_with_replicas(records: _GroupRecords) -> TrafficEvidence:
    update = records.update
    failures = [*list_rejections(records.requests), *_list_server_errors(records)]
    earlier = {each.description for each in failures if records.is_previous(each.request.record, each.rejected)}
    new = (
        failure
        for failure in failures
        if records.is_present(failure.request.record, failure.rejected)
        if failure.accepted.group in update.old_replicas and not _is_old_difference(failure, earlier, records)
    )
    by_text, limits = _separate_limits(new, update)
    errors = (NewError(text, like[-1].accepted.group, tuple(map(_identify, like))) for text, like in by_text.items())
    changes = tuple(_list_new_flaws(records))
    return TrafficEvidence(has_baseline=True, errors=tuple(errors), changes=changes, exceeded_limits=limits)


def _separate_limits(
    failures: Iterable[Rejection], update: GroupUpdate
) -> tuple[dict[str, list[Rejection]], tuple[str, ...]]:
    """Return the unplanned failures by their description, and the changed limits that explain the others."""
    by_text = group_pairs((failure.description, failure) for failure in failures)
    limits = {text: flag for text, like in by_text.items() for flag in like[0].flags if flag in update.changed_limits}
    return {text: like for text, like in by_text.items() if text not in limits}, tuple(limits.values())


def _list_server_errors(records: _GroupRecords) -> list[Rejection]:
    """List the 5xx errors after which an old replica has completed the request, unless those have such errors too."""
    found = []
    for request in records.requests:
        record = request.record
        failed = [attempt for attempt in record.attempts if attempt.outcome == _RANK_ERROR]
        is_recent = record.time >= records.update.started_at
        if is_recent and record.outcome == COMPLETED and any(records.is_old(record, each) for each in failed):
            # The fault is in something that they share, such as the cache.
            return []
        if failed and record.outcome == COMPLETED and (replica := records.get_old_replica(record.attempts[-1])):
            accepted = replace(record.attempts[-1], group=replica)
            found.append(Rejection(request, _with_error_status(failed[0]), accepted))
    return found


def _with_error_status(attempt: AttemptRecord) -> AttemptRecord:
    """The error event of a stream follows status 200."""
    return replace(attempt, status=max(attempt.status, _SERVER_ERROR)) if attempt.outcome == _RANK_ERROR else attempt


def _is_old_difference(failure: Rejection, earlier: set[str], records: _GroupRecords) -> bool:
    """Whether the group would have failed the request before its update too, or may have."""
    update = records.update
    theirs = update.old_replicas[failure.accepted.group]
    if update.before == theirs:
        return False
    if failure.description in earlier:
        return True
    if not failure.flags:
        return not records.previous
    is_unchanged = all(update.before.get(flag) == update.after.get(flag) for flag in failure.flags)
    return is_unchanged and any(update.before.get(flag) != theirs.get(flag) for flag in failure.flags)


def _identify(failure: Rejection) -> str:
    """Only a rejected request has a digest."""
    record = failure.request.record
    return failure.digest or f"{record.conversation} {record.size}"


def _list_new_flaws(records: _GroupRecords) -> Iterator[ResponseChange]:
    update = records.update
    reference = records.select(records.is_old)
    differences = _list_lasting_differences(records.present, reference, is_concurrent=True)
    if not differences:
        return
    was_equal = all(settings == update.before for settings in update.old_replicas.values())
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
    """A lower context limit also ends responses earlier."""
    flaw = difference.flaw
    is_planned = flaw in _LENGTH_FLAWS and CONTEXT_LIMIT in update.changed_limits
    text = f"has {flaw.value}: {difference.describe(baseline)}"
    return ResponseChange(text, difference.is_clear and not is_planned, flaw.is_slowness)


def _compare_with_past(records: _GroupRecords) -> TrafficEvidence:
    if not records.previous:
        return TrafficEvidence()
    update = records.update
    earlier = {failure.description for failure in _list_failures(records.previous)}
    new = (failure for failure in _list_failures(records.present) if failure.description not in earlier)
    by_text, limits = _separate_limits(new, update)
    changes = []
    for text, like in by_text.items():
        if len(like) >= PROOF_REQUESTS:
            figures = f"{len(like)} of its latest {len(records.present)} requests"
            before = f"none of {len(records.previous)} before the update"
            changes.append(ResponseChange(f"fails {figures}, but {before}, with {text}", is_clear=True))
    differences = _list_lasting_differences(records.present, records.previous)
    changes += (_describe_flaw(each, "before the update", update) for each in differences)
    return TrafficEvidence(has_baseline=True, changes=tuple(changes), exceeded_limits=limits)


def _list_failures(records: Sequence[RequestRecord]) -> list[Rejection]:
    """No other replica has accepted them, so the failed attempt stands for both."""
    firsts = ((record, record.attempts[0]) for record in records)
    failed = ((record, first) for record, first in firsts if first.outcome in (REJECTED, _RANK_ERROR))
    return [Rejection(SampledRequest(record, 0.0), _with_error_status(first), first) for record, first in failed]

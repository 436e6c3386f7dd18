"""Compare what the clients got with what the supervisor reported and did. It knows no particular fault."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from bench.outages.record import Record, Restart, get_target

Span = tuple[float, float]

NORMAL_WAIT_S = 5.0
"""The longest time between two answers of a healthy service, under each of the loads."""
STALL_THRESHOLD_S = 10.0
FALSE_HEADLINE_LIMITS_S = {"errors": 30.0, "silence": STALL_THRESHOLD_S + 15.0}
"""By symptom. Wrong answers have none."""


@dataclass(frozen=True)
class Result:
    """`extra_restarts`: those beyond the smallest remedy. `needless_restarts`: those of them that ended a service
    which answered, or was not broken. `is_culprit_right`: None if there is none to name."""

    outage_s: float
    symptom: str
    false_headline_s: float
    extra_restarts: tuple[Restart, ...]
    needless_restarts: tuple[Restart, ...]
    is_cured: bool
    is_culprit_right: bool | None

    @property
    def is_headline_late(self) -> bool:
        return self.false_headline_s > FALSE_HEADLINE_LIMITS_S.get(self.symptom, float("inf"))


def evaluate(record: Record) -> Result:
    outages, extra = list_outages(record), _list_extra_restarts(record)
    return Result(
        outage_s=sum(end - start for start, end in outages),
        symptom=_find_symptom(record) if outages else "",
        false_headline_s=_measure_overlap(outages, _list_serving_spans(record)),
        extra_restarts=extra,
        needless_restarts=tuple(r for r in extra if record.course == "harmless" or _was_answering(record, r.at)),
        is_cured=record.is_settled,
        is_culprit_right=_check_culprit(record),
    )


def list_outages(record: Record) -> list[Span]:
    """Return the times in which the clients of at least one address got no right answer.

    The time between two right answers counts if it is longer than usual, or if a request of that time has failed.
    """
    long_work = [(r.sent_at, r.ended_at) for r in record.requests if r.is_long and r.outcome == "right"]
    gaps, was_down = [], _was_down_while_idle(record)
    for address in range(record.addresses):
        requests = [r for r in record.requests if r.address == address]
        failures = [r.sent_at for r in requests if r.outcome not in ("right", "open")] + [0.0] * was_down
        answers = [(r.ended_at, r.ended_at) for r in requests if r.outcome == "right" and r.ended_at >= 0]
        start = (0.0, 0.0 if was_down else record.idle_until)
        served = _merge([start, *answers, *long_work, (record.ended_at, record.ended_at)])
        for (_, began), (ended, _) in pairwise(served):
            if ended - began > NORMAL_WAIT_S or any(began <= at < ended for at in failures):
                gaps.append((began, ended))
    return _merge(gaps)


def _was_down_while_idle(record: Record) -> bool:
    """A time without clients counts if a restart ends it, or if one of the first requests after it fails."""
    if not record.idle_until:
        return False
    first = sorted(r for r in record.requests if record.idle_until <= r.sent_at < record.idle_until + 1)
    is_failing = any(r.outcome != "right" or r.ended_at - r.sent_at > NORMAL_WAIT_S for r in first)
    return is_failing or any(restart.at <= record.idle_until for restart in record.restarts)


def _find_symptom(record: Record) -> str:
    """Without clients it is not known, and `silence` has the stricter limit."""
    failed = [r for r in record.requests if r.outcome != "right"]
    if any(r.outcome == "wrong" for r in failed):
        return "wrong answers"
    first = min(failed, key=lambda r: r.sent_at, default=None)
    is_quick = first is not None and first.ended_at - max(0.0, first.sent_at) <= NORMAL_WAIT_S
    return "errors" if is_quick and not record.idle_until else "silence"


def _list_serving_spans(record: Record) -> list[Span]:
    changes = [*record.claims, (record.ended_at, False)]
    return [(at, until) for (at, is_serving), (until, _) in pairwise(changes) if is_serving]


def count_smallest_remedy(record: Record) -> Counter[str]:
    """One restart for each injection, of the target that got it."""
    return Counter(map(get_target, record.injected)) if record.course != "harmless" else Counter()


def _list_extra_restarts(record: Record) -> tuple[Restart, ...]:
    remedy, extra = count_smallest_remedy(record), []
    for restart in sorted(record.restarts):
        if not remedy[restart.target]:
            extra.append(restart)
        # While a passing fault lasts, each further attempt is reasonable.
        elif record.course == "curable" or (
            restart.at > record.injected_until and _was_answering(record, restart.at)
        ):
            remedy[restart.target] -= 1
    return tuple(extra)


def _was_answering(record: Record, at: float) -> bool:
    """Whether the last requests that ended before this time were right, and recent, at each address."""
    for address in range(record.addresses):
        ended = [r for r in record.requests if r.address == address and at - NORMAL_WAIT_S <= r.ended_at <= at]
        if not ended or max(ended, key=lambda r: r.ended_at).outcome != "right":
            return False
    return True


def _check_culprit(record: Record) -> bool | None:
    if record.course == "harmless":
        return None
    return bool(record.named) and set(record.named) <= set(record.injected)


def _merge(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged


def _measure_overlap(some: list[Span], others: list[Span]) -> float:
    return sum(max(0.0, min(a_end, b_end) - max(a, b)) for a, a_end in some for b, b_end in others)

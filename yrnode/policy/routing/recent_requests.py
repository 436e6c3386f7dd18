"""The latest records of this node's relay, which are the evidence about what its clients get."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import TypeVar

from yrnode.relay.protocol.request_record import AttemptRecord, RequestRecord

KEPT_S = 3600.0
EVIDENCE_S = 600.0
"""Replicas are compared by the requests of this time."""
KEPT_RECORDS = 256
"""How many records of each stratum are kept for each generation of a group."""
MIN_SPAN_S = 60.0
"""At a high rate, the ordinary records are thinned out to cover this time, which a comparison of responses needs."""
_KEPT_PER_SECOND = 4

T = TypeVar("T")


@dataclass(frozen=True)
class SampledRequest:
    """A record, as one of those that a relay has sampled."""

    record: RequestRecord
    ended_at: float
    """When the daemon has received it, in monotonic seconds."""
    weight: float = 1.0
    """How many requests it stands for. This exceeds 1 only at a high rate."""


@dataclass(frozen=True)
class RunningRequests:
    """What the relay's latest `RunningReport` shows. The records count as if they had ended with that report."""

    groups: frozenset[str] = frozenset()
    compared: tuple[SampledRequest, ...] = ()
    silent: tuple[SampledRequest, ...] = ()
    """The oldest streams of each rank that have got no event yet."""


@dataclass
class RecentRequests:
    """Keeps the records by the group of their first attempt, so that a busy group displaces none of another.

    Those of the group's previous generation stay too, so that a rollout can compare with them.
    """

    counts: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """All inference requests since the daemon's start, by the groups of their first attempt, or by "" without one."""
    is_recorded: bool = False
    """Whether the relay runs."""
    running: RunningRequests = field(default_factory=RunningRequests)
    _kept: dict[tuple[str, int, tuple[bool, bool]], deque[SampledRequest]] = field(default_factory=dict)

    def add(self, requests: Iterable[SampledRequest], now: float) -> None:
        for request in requests:
            record = request.record
            first = record.attempts[0] if record.attempts else AttemptRecord()
            key = (first.group, first.generation, record.stratum)
            if key not in self._kept:
                self._forget_generations(first.group, first.generation)
            kept = self._kept.setdefault(key, deque(maxlen=KEPT_RECORDS))
            if len(kept) == KEPT_RECORDS and record.is_ordinary and now - kept[0].ended_at < MIN_SPAN_S:
                _merge_neighbors(kept)
            kept.append(request)
            if record.is_inference and record.attempts:
                for group in {first.group, first.prefill_group or first.group}:
                    self.counts[group] += request.weight
        for key, kept in list(self._kept.items()):
            while kept and now - kept[0].ended_at > KEPT_S:
                kept.popleft()
            if not kept:
                del self._kept[key]

    def _forget_generations(self, group: str, present: int) -> None:
        """Keep only the last one before the present one."""
        earlier = sorted({generation for name, generation, _ in self._kept if name == group and generation < present})
        self._kept = {key: kept for key, kept in self._kept.items() if key[0] != group or key[1] not in earlier[:-1]}

    def list_since(self, since: float) -> list[SampledRequest]:
        """List the requests that have ended after this time, oldest first."""
        found = (request for kept in self._kept.values() for request in kept if request.ended_at > since)
        return sorted(found, key=lambda request: request.ended_at)


def thin_out(records: list[T], limit: int) -> list[T]:
    """Return at most `limit` of them, evenly spread."""
    return records[:: max(1, math.ceil(len(records) / limit))]


def _merge_neighbors(kept: deque[SampledRequest]) -> None:
    """Remove a record from the oldest second that has many. Its neighbor stands for it."""
    later = islice(kept, _KEPT_PER_SECOND, None)
    pairs = enumerate(zip(kept, later, strict=False))
    position = next((at for at, (first, last) in pairs if last.ended_at - first.ended_at < 1), None)
    if position is not None:
        weight = kept[position].weight + kept[position + 1].weight
        del kept[position]
        kept[position] = replace(kept[position], weight=weight)

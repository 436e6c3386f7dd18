"""The latest records of this node's relay, which are the evidence about what its clients get."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from yrnode.relay.records.record import RequestRecord

KEPT_S = 3600.0
KEPT_RECORDS = 256
"""So many records of each stratum are kept for each group."""


@dataclass(frozen=True)
class SampledRequest:
    """A record, as one of those that a relay has sampled."""

    record: RequestRecord
    ended_at: float
    """When the daemon has received it, in monotonic seconds."""
    weight: float = 1.0
    """How many requests it stands for. This exceeds 1 only at a high rate."""


@dataclass
class RecentRequests:
    """Keeps the records by the group of their first attempt, so that a busy group displaces none of another."""

    _kept: dict[tuple[str, tuple[bool, bool]], deque[SampledRequest]] = field(default_factory=dict)

    def add(self, requests: Iterable[SampledRequest], now: float) -> None:
        for request in requests:
            attempts = request.record.attempts
            key = (attempts[0].group if attempts else "", request.record.stratum)
            self._kept.setdefault(key, deque(maxlen=KEPT_RECORDS)).append(request)
        for key, kept in list(self._kept.items()):
            while kept and now - kept[0].ended_at > KEPT_S:
                kept.popleft()
            if not kept:
                del self._kept[key]

    def list_since(self, since: float) -> list[SampledRequest]:
        """List the requests that have ended after this time, oldest first."""
        found = (request for kept in self._kept.values() for request in kept if request.ended_at > since)
        return sorted(found, key=lambda request: request.ended_at)

"""What a node's relay has lost: the requests of its dead processes, and the periods with incomplete records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from yrnode.model.limits import Count, Name, WallTime

GAPS_SHOWN_S = 3600.0
GAP_CAUSES = ("crash", "reboot", "disk")
CRASH_SERIES_S = 10.0
"""Crashes that follow each other within this time are one incident, which stays open for as long."""


@dataclass(frozen=True)
class RequestGap:
    """See `RequestGapJson`."""

    since: WallTime
    until: WallTime
    cause: Name
    requests: Count


@dataclass(frozen=True)
class RelayLosses:
    """The losses that this node's daemons have found in the ledgers. No report of the relay has them."""

    gaps: Mapping[Name, RequestGap] = field(default_factory=dict)
    """Those of at least the last hour, by their ledger and their position in it."""
    instance: Name = ""
    lost: Count = 0
    """The requests of dead processes that count for `instance`."""
    unassigned: Count = 0
    """Those that will count for the next instance that runs."""

    def count_lost(self, instance: str) -> int:
        return self.unassigned + (self.lost if instance == self.instance else 0)

    def list_recent_gaps(self, pending: Iterable[RequestGap], now: float) -> list[RequestGap]:
        """List the gaps of the last hour, newest first. A log that is off has none, because that is no fault."""
        gaps = (
            gap for gap in (*self.gaps.values(), *pending) if gap.cause != "off" and gap.until > now - GAPS_SHOWN_S
        )
        return sorted(gaps, key=lambda gap: gap.until, reverse=True)


@dataclass(frozen=True)
class RelayCrash:
    """The death of one process. `found_at`: monotonic seconds. `ended_at`: on the wall clock."""

    instance: str
    found_at: float
    ended_at: float
    lost: int

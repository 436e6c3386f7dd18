"""Determine why an attempt has failed, from its outcome and from what has happened around it. This module is pure.

The outcome alone is not enough. Status 500 may come from a bad request, which fails everywhere, or from a broken
rank, whose requests another one would complete.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from yrnode.relay.protocol.messages import RemovalCause
from yrnode.relay.protocol.outcome import ERRORS, TIMEOUTS, AttemptOutcome


class ClusterHealth(Enum):
    SERVING = auto()  # every request should get an answer
    IMPAIRED = auto()  # the router or a group in it has a fault
    DOWN = auto()  # no group serves the request's model
    UNKNOWN = auto()  # the daemon is away


class FailureCause(Enum):
    OUTAGE = auto()  # no rank could take the request
    OVERLOAD = auto()  # the rank works, but has no room
    CRASH = auto()  # the engine has raised an exception, perhaps because of this request
    HANG = auto()  # the group has ceased to deliver, perhaps because of this request
    SECOND_HANG = auto()  # the same for two attempts before their first token, so this request is the likely cause
    INTERRUPTION = auto()  # the rank or the router has ended for another reason
    STUCK = auto()  # the engine works, but this request has not moved for its limit
    TIMEOUT = auto()  # the answer takes longer than it may
    FAILED_LOAD = auto()  # the engine works, but probably could not load the KV blocks of this request
    FAILED_TRANSFER = auto()  # the decode engine works, but probably could not fetch the KV blocks from prefill
    BAD_REQUEST = auto()  # the rank works, but not for this request
    INCOMPATIBLE_RANK = auto()  # the rank cannot continue this stream or take this handoff, but another one may
    POSSIBLE_FAULT = auto()  # the cluster is not known to serve, which may explain the failure
    UNEXPLAINED = auto()  # there is no sign of a fault


@dataclass(frozen=True)
class AttemptFailure:
    """All that is known about a failed attempt."""

    outcome: AttemptOutcome
    health: ClusterHealth = ClusterHealth.UNKNOWN
    removal: RemovalCause | None = None
    """Why the daemon has removed a backend that may have had the request."""
    reached_rank: bool = False
    """Whether it is certain that a rank has received the request."""
    has_progressed: bool = False
    """Whether the client has received new events in this attempt."""
    rank_answers: bool = False
    """Whether the rank has responded to another request or a test since the failure."""
    lacks_replica: bool = False
    """Whether any group of the request's model is not serving."""
    was_moved_for_hang: bool = False
    """Whether an earlier attempt has ended with a hang before its first token."""
    may_be_failed_load: bool = False
    """Whether a failed load from the external cache is plausible.

    The engine has then aborted only this request, and not yet in so many attempts that another cause is likelier.
    """
    may_be_failed_transfer: bool = False
    """Whether a failed KV transfer is plausible: decode has aborted only this request, before any event."""


_EVIDENT_CAUSES = {
    AttemptOutcome.UNAVAILABLE: FailureCause.OUTAGE,
    AttemptOutcome.UNACKNOWLEDGED: FailureCause.OUTAGE,
    AttemptOutcome.BUSY: FailureCause.OVERLOAD,
    AttemptOutcome.PREEMPTED: FailureCause.OVERLOAD,
    AttemptOutcome.HANDOFF_EXPIRED: FailureCause.INTERRUPTION,
    AttemptOutcome.HANDOFF_MISMATCH: FailureCause.INCOMPATIBLE_RANK,
    AttemptOutcome.STUCK: FailureCause.STUCK,
    AttemptOutcome.UNDELIVERED: FailureCause.STUCK,
}


def find_failure_cause(failure: AttemptFailure) -> FailureCause:
    outcome = failure.outcome
    if outcome in _EVIDENT_CAUSES:
        return _EVIDENT_CAUSES[outcome]
    if failure.may_be_failed_transfer:
        return FailureCause.FAILED_TRANSFER
    if failure.may_be_failed_load:
        return FailureCause.FAILED_LOAD
    if failure.removal == "hung" and failure.was_moved_for_hang and not failure.has_progressed:
        return FailureCause.SECOND_HANG
    if failure.removal is not None:
        return _classify_removal(failure.removal)
    if outcome is AttemptOutcome.IDLE_TIMEOUT and failure.has_progressed:
        # Another rank can continue the stream without generating any token again.
        return FailureCause.HANG
    if outcome in TIMEOUTS:
        return FailureCause.TIMEOUT
    if outcome in ERRORS and failure.rank_answers:
        return FailureCause.BAD_REQUEST
    if outcome is AttemptOutcome.RESET and failure.has_progressed:
        return FailureCause.INTERRUPTION
    if failure.health is ClusterHealth.UNKNOWN:
        return _guess_without_daemon(failure)
    return _classify_by_health(failure)


def _classify_removal(removal: RemovalCause) -> FailureCause:
    if removal == "raised":
        return FailureCause.CRASH
    if removal == "hung":
        return FailureCause.HANG
    return FailureCause.INTERRUPTION


def _classify_by_health(failure: AttemptFailure) -> FailureCause:
    if failure.health is ClusterHealth.DOWN:
        return FailureCause.OUTAGE
    if failure.outcome is AttemptOutcome.ENGINE_DEAD:
        return FailureCause.INTERRUPTION if failure.health is ClusterHealth.SERVING else FailureCause.OUTAGE
    if failure.health is ClusterHealth.IMPAIRED and not failure.rank_answers:
        return FailureCause.POSSIBLE_FAULT
    if failure.outcome is AttemptOutcome.REPLAY_REJECTED:
        # During an upgrade, only the replica that is away may be able to continue the stream.
        return FailureCause.POSSIBLE_FAULT if failure.lacks_replica else FailureCause.INCOMPATIBLE_RANK
    if failure.outcome is AttemptOutcome.RANK_ERROR:
        # The daemon tests a rank that gives errors, and has found no fault.
        return FailureCause.BAD_REQUEST
    return FailureCause.UNEXPLAINED


def _guess_without_daemon(failure: AttemptFailure) -> FailureCause:
    if failure.outcome is AttemptOutcome.ENGINE_DEAD:
        return FailureCause.CRASH
    if failure.outcome is AttemptOutcome.REPLAY_REJECTED:
        return FailureCause.INCOMPATIBLE_RANK
    if failure.outcome is AttemptOutcome.RANK_ERROR:
        return FailureCause.UNEXPLAINED
    if failure.reached_rank:
        return FailureCause.INTERRUPTION
    return FailureCause.POSSIBLE_FAULT

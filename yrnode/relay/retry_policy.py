"""Decide what follows a failed attempt. This module is pure.

Example: a request with a dead image link arrives while one of two replicas is full, and the other one is killed.

    attempt   outcome      what follows it                 cause          decision
    1, blue   BUSY                                         OVERLOAD       wait
    2, green  RESET        the daemon removes green        INTERRUPTION   replay
    3, blue   RANK_ERROR   blue serves another request     BAD_REQUEST    retry
    4, blue   RANK_ERROR   blue serves another request     BAD_REQUEST    pass the error on
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto

from yrnode.relay.failure_cause import FailureCause

MAX_FAILED_LOADS = 4
"""How many aborts of one request are taken for failed cache loads.

vLLM returns the same error for a grammar that fails, so a further one is diagnosed like any error of a rank.
"""
TRANSFER_OUTAGE_S = 60.0
"""How long a request is retried while its KV transfer fails.

This allows about 20 attempts, so that hardly any request fails in all of them while a link flaps.
"""


class RetryDecision(Enum):
    WAIT = auto()  # no rank has worked on the request: send it again after a backoff
    REPLAY = auto()  # its rank has failed: send it again, but not together with too many others
    RETRY = auto()  # the request itself may be at fault: send it again when the retry budget allows
    PASS_ON = auto()  # give the client the error of the last attempt
    REFUSE = auto()  # give the client an error of the relay


@dataclass(frozen=True)
class _Rule:
    decision: RetryDecision
    max_failures: float = math.inf
    """Give up after this many failures with the cause. `max_wait` limits the causes that have no number."""
    min_duration_s: float = 0.0
    """Do not give up before the cause has lasted this long, however many failures that takes."""


_RULES = {
    FailureCause.OUTAGE: _Rule(RetryDecision.WAIT),
    FailureCause.OVERLOAD: _Rule(RetryDecision.WAIT),
    FailureCause.CRASH: _Rule(RetryDecision.REPLAY, max_failures=3),
    FailureCause.HANG: _Rule(RetryDecision.REPLAY, max_failures=3),
    FailureCause.SECOND_HANG: _Rule(RetryDecision.REFUSE),
    FailureCause.INTERRUPTION: _Rule(RetryDecision.REPLAY, max_failures=10),
    FailureCause.STUCK: _Rule(RetryDecision.RETRY, max_failures=2),
    FailureCause.TIMEOUT: _Rule(RetryDecision.REFUSE),
    FailureCause.FAILED_LOAD: _Rule(RetryDecision.RETRY),
    FailureCause.FAILED_TRANSFER: _Rule(RetryDecision.RETRY, max_failures=5, min_duration_s=TRANSFER_OUTAGE_S),
    FailureCause.BAD_REQUEST: _Rule(RetryDecision.RETRY, max_failures=2),
    FailureCause.INCOMPATIBLE_RANK: _Rule(RetryDecision.RETRY, max_failures=10),
    FailureCause.POSSIBLE_FAULT: _Rule(RetryDecision.RETRY),
    FailureCause.UNEXPLAINED: _Rule(RetryDecision.RETRY, max_failures=5),
}


@dataclass
class RetryHistory:
    """What has happened to a request since its last progress."""

    failures: Counter[FailureCause] = field(default_factory=Counter)
    was_in_batch: bool = False
    """Whether the request was sent in a batch with other suspects of a crash."""
    was_moved_for_hang: bool = False
    """Whether an attempt has ended with a hang before its first token."""
    hung_groups: frozenset[str] = frozenset()
    """The groups whose hang has ended an attempt of the request."""
    refusing_groups: frozenset[str] = frozenset()
    """The groups that have refused to resume the request's stream."""
    last_cause: FailureCause | None = None
    last_cause_since: float = 0.0
    """When the current series of failures with `last_cause` began. An overload does not interrupt the series."""

    def record_failure(self, cause: FailureCause, failed_at: float) -> None:
        self.failures[cause] += 1
        # A busy rank between two failures does not show that their cause has ended.
        if cause not in (self.last_cause, FailureCause.OVERLOAD):
            self.last_cause = cause
            self.last_cause_since = failed_at

    def measure_duration_s(self, cause: FailureCause, now: float) -> float:
        """Return for how long all attempts have failed with this cause."""
        return now - self.last_cause_since if cause is self.last_cause else 0.0

    @property
    def allows_failed_load(self) -> bool:
        return self.failures[FailureCause.FAILED_LOAD] < MAX_FAILED_LOADS

    @property
    def retries(self) -> int:
        """The number of the request's retries. Attempts after a wait or a replay do not count."""
        return sum(count for cause, count in self.failures.items() if _RULES[cause].decision is RetryDecision.RETRY)


def decide_retry(
    cause: FailureCause, history: RetryHistory, failed_at: float, *, can_continue: bool, has_error: bool
) -> RetryDecision:
    """Decide whether and how to send a request again, after a failure that is not in its history yet.

    `can_continue`: another attempt could complete what the client has received. `has_error`: the attempt has ended
    with an error that the client may see.
    """
    if not can_continue:
        return RetryDecision.PASS_ON if has_error else RetryDecision.REFUSE
    rule = _RULES[cause]
    if _count_earlier_failures(cause, history) + 1 < rule.max_failures:
        return rule.decision
    if history.measure_duration_s(cause, failed_at) < rule.min_duration_s:
        return rule.decision
    if cause is FailureCause.FAILED_TRANSFER:
        # vLLM's error is only "Internal server error".
        return RetryDecision.REFUSE
    return RetryDecision.PASS_ON if has_error else RetryDecision.REFUSE


def should_keep_rank(cause: FailureCause, history: RetryHistory) -> bool:
    """Return whether the same rank gets the next attempt, after a failure that is in the history.

    A fault of the cache fails one load on every rank, whose circuit breaker then opens. Another rank is still tried
    first, because one without a breaker may reuse the blocks that did not arrive. A decode rank reports a failed
    load like a failed transfer.
    """
    return cause in (FailureCause.FAILED_LOAD, FailureCause.FAILED_TRANSFER) and history.failures[cause] % 2 == 0


def _count_earlier_failures(cause: FailureCause, history: RetryHistory) -> int:
    if cause is FailureCause.BAD_REQUEST:
        # It also explains the errors whose cause was still open.
        return history.retries - history.failures[FailureCause.FAILED_TRANSFER]
    if cause is FailureCause.CRASH and history.was_in_batch:
        # A search by batches takes one more crash, which the other suspects have to survive.
        return history.failures[cause] - 1
    return history.failures[cause]

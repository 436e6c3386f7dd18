"""Compute how long a request waits between two attempts."""

from __future__ import annotations

import random
import time
from email.utils import parsedate_to_datetime

from yrnode.relay.rank_choice import Target

BASE_INTERVAL_S = 0.1
MAX_INTERVAL_S = 4.0
MAX_RETRY_AFTER_S = 60.0
"""The longest `Retry-After` of a rank that is obeyed. Jitter adds up to half of the wait."""
_JITTER = random.SystemRandom()


class RequestBackoff:
    """Exponential backoff with jitter. Each target has its own interval, so that further ranks are tried quickly."""

    def __init__(self) -> None:
        self._intervals_s: dict[Target | None, float] = {}
        self._closed_until: dict[Target | None, float] = {}

    @property
    def failed_targets(self) -> list[Target]:
        """The targets that have failed the request, in the order of their last failures."""
        return [target for target in self._intervals_s if target is not None]

    def record_failure(self, target: Target | None, retry_after_s: float, now: float) -> float:
        """Record a failed attempt, and return when the next one is due. `target` is None if no rank was available."""
        interval_s = self._intervals_s.pop(target, BASE_INTERVAL_S)
        self._intervals_s[target] = min(2 * interval_s, MAX_INTERVAL_S)
        self._closed_until[target] = now + retry_after_s * _JITTER.uniform(1.0, 1.5)
        return now + interval_s * _JITTER.uniform(0.5, 1.0)

    def record_common_failure(self, now: float) -> float:
        """Record a failure that all targets may share, and return when the next attempt is due.

        Its interval keeps growing even if each attempt goes to another target.
        """
        return self.record_failure(None, 0.0, now)

    def is_open(self, target: Target | None, now: float) -> bool:
        """Return whether the target may get an attempt, because the wait of its `Retry-After` is over."""
        ranks = (target, target.prefill) if target and target.prefill else (target,)
        return all(now >= self._closed_until.get(rank, now) for rank in ranks)


def parse_retry_after(header: str) -> float:
    """Return the seconds of a `Retry-After`, which has a number or a date. Any other text means 0."""
    try:
        seconds = parsedate_to_datetime(header).timestamp() - time.time() if ":" in header else float(header)
    except (ValueError, OverflowError):
        return 0.0
    return min(seconds, MAX_RETRY_AFTER_S) if seconds > 0 else 0.0

"""Limit retries to a share of all requests, so that errors cannot multiply the load. This module is pure."""

from __future__ import annotations

RETRY_SHARE = 0.2
"""The retries that each request earns. A retry beyond the budget is delayed, at most until `max_wait`."""
MIN_RETRIES_PER_S = 5.0
"""The retries that are allowed on top of `RETRY_SHARE`, so that they continue without new requests."""
MAX_BURST = 32


class RetryBudget:
    """A token bucket with a queue: each retry takes the next place, and is due when the credit has reached it."""

    def __init__(self, processes: int, now: float) -> None:
        self._retries_per_s = MIN_RETRIES_PER_S / processes
        self._max_burst = MAX_BURST / processes
        self._credit = self._max_burst
        self._last_place = 0
        self._refilled_at = now

    def record_request(self) -> None:
        self._add_credit(RETRY_SHARE)

    def record_successful_retry(self) -> None:
        """Refund a retry's credit, so that the queue empties at the pace of the ranks once a fault is over."""
        self._add_credit(1)

    def take_credit(self, now: float) -> bool:
        """Take the credit for one retry if it is available at once, and return whether it was."""
        place = self.take_place(now)
        is_due = self.is_due(place, now)
        self.leave_place(place)
        return is_due

    def take_place(self, now: float) -> int:
        self._refill(now)
        self._last_place += 1
        return self._last_place

    def is_due(self, place: int, now: float) -> bool:
        self._refill(now)
        return place <= self._credit

    def leave_place(self, place: int) -> None:
        """Leave the queue. A place that was not due yet must not delay the later ones."""
        if place > self._credit:
            self._add_credit(1)

    def _refill(self, now: float) -> None:
        self._add_credit((now - self._refilled_at) * self._retries_per_s)
        self._refilled_at = now

    def _add_credit(self, retries: float) -> None:
        self._credit = min(self._credit + retries, self._last_place + self._max_burst)

"""Count the data that the daemon drops, and the operations that fail repeatedly. Any thread may report."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace

from yrnode.model.message import Message

MIN_FAILURES = 3
LASTING_S = 20.0
"""Attempts also fail for a few seconds when etcd elects a leader or a program ends, which other problems explain."""
ABANDONED_S = 90.0
"""What is still needed is tried again within this time."""
MIN_SERIES = 4
"""Failures are frequent once they have begun this often, with successes in between."""
RECOVERED_SUCCESSES = 50
RECOVERED_S = 300.0
"""Earlier failures are forgotten after so many successes in a row, or after this time with nothing but successes."""
DROP_SHOWN_S = 600.0


@dataclass(frozen=True)
class FailureSummary:
    """The recent failures or drops of one subject. Times are monotonic seconds."""

    error: Exception | str
    """The last error, as the program has reported it."""
    first_at: float
    last_at: float = 0.0
    count: int = 0
    series: int = 0
    """How often failures have begun. A success ends a series."""
    series_since: float = 0.0
    in_a_row: int = 0
    successes: int = 0
    """The successes since the last failure."""
    tried_at: float = 0.0

    @property
    def failing_s(self) -> float:
        """The time for which every attempt has failed."""
        return self.last_at - self.series_since if self.in_a_row else 0.0

    @property
    def is_frequent(self) -> bool:
        return self.series >= MIN_SERIES and self.last_at - self.first_at >= LASTING_S


class FailureCounter:
    """Counts failures or drops by subject, and forgets a subject `kept_s` after its last report."""

    def __init__(self, kept_s: float) -> None:
        self._kept_s = kept_s
        self._found: dict[str, FailureSummary] = {}
        self._lock = threading.RLock()

    def add(self, subject: str, error: Exception | str, count: int = 1) -> FailureSummary:
        now = time.monotonic()
        with self._lock:
            found = self.list_recent(now).get(subject) or FailureSummary(error, now)
            if not found.in_a_row:
                found = replace(found, series=found.series + 1, series_since=now, successes=0)
            found = replace(found, count=found.count + count, in_a_row=found.in_a_row + count)
            self._found[subject] = replace(found, error=error, last_at=now, tried_at=now)
            return self._found[subject]

    def end(self, subject: str) -> None:
        """Record a success, which ends a series of failures."""
        now = time.monotonic()
        with self._lock:
            found = self.list_recent(now).get(subject)
            if found and found.successes + 1 < RECOVERED_SUCCESSES and now - found.last_at < RECOVERED_S:
                self._found[subject] = replace(found, in_a_row=0, successes=found.successes + 1, tried_at=now)
            else:
                self.forget(subject)

    def forget(self, subject: str) -> None:
        """Drop failures that no longer matter, such as those of a process that has ended."""
        with self._lock:
            self._found.pop(subject, None)

    def clear(self) -> None:
        with self._lock:
            self._found = {}

    @contextlib.contextmanager
    def attempt(self, subject: str, *errors: type[Exception]) -> Iterator[None]:
        """Count a success, or one of the `errors`, which is raised again."""
        try:
            yield
        except errors as e:
            self.add(subject, str(e) or type(e).__name__)
            raise
        self.end(subject)

    def list_recent(self, now: float) -> dict[str, FailureSummary]:
        """Return the summaries that have not expired, by subject, with the oldest first."""
        with self._lock:
            self._found = {name: found for name, found in self._found.items() if now - found.tried_at < self._kept_s}
            return dict(self._found)


DROPS = FailureCounter(DROP_SHOWN_S)
"""The data that this process has dropped. A subject is a plural, such as "events"."""
FAILURES = FailureCounter(ABANDONED_S)
"""The failed operations of this process. A subject is what yrnode cannot do, such as "save its records"."""


def _round_count(count: int) -> str:
    """Round down to one significant digit, because each new text of a problem is written to etcd."""
    digits = str(count)
    return digits if count < 10 else Message("at least {}", "至少 {}", digits[0].ljust(len(digits), "0"))


def list_drops_and_failures(now: float) -> Iterator[tuple[str, str, FailureSummary]]:
    """Yield each drop and each lasting or frequent failure, with its subject and its message."""
    for subject, found in DROPS.list_recent(now).items():
        yield (
            subject,
            Message("yrnode has dropped {}: {}", "yrnode 丢弃了数据（{}）：{}", subject, _round_count(found.count)),
            found,
        )
    for subject, found in FAILURES.list_recent(now).items():
        if found.in_a_row >= MIN_FAILURES and found.failing_s >= LASTING_S:
            count = _round_count(found.in_a_row)
            yield (
                subject,
                Message(
                    "yrnode cannot {}: {} attempts in a row have failed",
                    "yrnode 的操作（{}）连续失败，次数：{}",
                    subject,
                    count,
                ),
                found,
            )
        elif found.is_frequent:
            yield (
                subject,
                Message(
                    "yrnode often cannot {}: {} attempts have failed",
                    "yrnode 的操作（{}）频繁失败，次数：{}",
                    subject,
                    _round_count(found.count),
                ),
                found,
            )

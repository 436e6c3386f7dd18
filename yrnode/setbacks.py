"""Count what the daemon drops, and what it tries in vain again and again. Any thread may report."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

MIN_FAILURES = 3
LASTING_S = 20.0
"""Attempts also fail for a few seconds when etcd elects a leader or a program ends, which other problems explain."""
ABANDONED_S = 90.0
"""What is still needed is tried again within this time."""
DROP_SHOWN_S = 600.0


@dataclass(frozen=True)
class Setback:
    """`first_at`, `last_at`: monotonic seconds. `error`: the last one."""

    count: int
    first_at: float
    last_at: float
    error: Exception | str


class Setbacks:
    """By subject. Each is forgotten `kept_s` after its last report."""

    def __init__(self, kept_s: float) -> None:
        self._kept_s = kept_s
        self._found: dict[str, Setback] = {}
        self._lock = threading.RLock()

    def add(self, subject: str, error: Exception | str, count: int = 1) -> Setback:
        now = time.monotonic()
        with self._lock:
            previous = self.list_recent(now).get(subject) or Setback(0, now, now, error)
            self._found[subject] = Setback(previous.count + count, previous.first_at, now, error)
            return self._found[subject]

    def end(self, subject: str) -> None:
        with self._lock:
            self._found.pop(subject, None)

    def clear(self) -> None:
        with self._lock:
            self._found = {}

    @contextlib.contextmanager
    def attempt(self, subject: str, *errors: type[Exception]) -> Iterator[None]:
        """Count one of the `errors`, which is raised again. A success ends the count."""
        try:
            yield
        except errors as e:
            self.add(subject, str(e))
            raise
        self.end(subject)

    def list_recent(self, now: float) -> dict[str, Setback]:
        """The oldest one is first."""
        with self._lock:
            self._found = {name: found for name, found in self._found.items() if now - found.last_at < self._kept_s}
            return dict(self._found)


DROPS = Setbacks(DROP_SHOWN_S)
"""A subject is a plural, such as "events"."""
FAILURES = Setbacks(ABANDONED_S)
"""A subject is what yrnode cannot do, such as "save its records"."""


def _round_count(count: int) -> str:
    """Each new text of a problem is written to etcd, so that of a lasting one changes ever more rarely."""
    digits = str(count)
    return digits if count < 10 else f"at least {digits[0].ljust(len(digits), '0')}"


def list_setbacks(now: float) -> Iterator[tuple[str, str, Setback]]:
    """Each drop and each lasting failure, with its subject and its message."""
    for subject, found in DROPS.list_recent(now).items():
        yield subject, f"yrnode has dropped {subject}: {_round_count(found.count)}", found
    for subject, found in FAILURES.list_recent(now).items():
        if found.count >= MIN_FAILURES and found.last_at - found.first_at >= LASTING_S:
            yield (
                subject,
                f"yrnode cannot {subject}: {_round_count(found.count)} attempts in a row have failed",
                found,
            )

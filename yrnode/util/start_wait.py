"""How long a command waits for groups to start."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

AFTER_PROGRESS_S = 600.0
"""A start that no longer progresses is ended at about that time. This lets the command report what follows."""


class DefaultTimeout(float):
    """Seconds that the user has not chosen. They do not run out while a start makes progress."""


class StartWait:
    """The time limit of one wait, which begins now."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._began_at = time.monotonic()
        self._deadline = self._began_at + timeout_s

    @property
    def limit_s(self) -> float:
        return self._deadline - self._began_at

    def is_over(self, statuses: Iterable[Mapping[str, Any] | None]) -> bool:
        """Whether the time has run out. `statuses`: the latest of some daemons, also of the previous release."""
        now = time.monotonic()
        targets = (target for status in statuses if status for target in status["config"]["targets"])
        if isinstance(self._timeout_s, DefaultTimeout) and any(target.get("is_progressing") for target in targets):
            self._deadline = max(self._deadline, now + AFTER_PROGRESS_S)
        return now >= self._deadline

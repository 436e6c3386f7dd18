"""Find a request that waits for its first token while later ones get theirs, as after a lost KV transfer.

vLLM reports how many requests wait, but not since when, and a busy engine always has some. It also reports how long
the answered ones have waited. Example: for 70 s there was always a waiting request, and those that were answered in
this time have waited for 2 s in total. So one that is not answered has waited for at least 68 s. In a queue that is
only long, the answered requests account for all of the time.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class OvertakenRequests:
    """Of one engine. `waited_s`: the least age of the oldest waiting request, when another one was last answered."""

    waited_s: float = 0.0
    _updated_at: float | None = None
    _answered_wait_s: float = 0.0

    def add_reading(self, waiting: int, answered_wait_s: float, now: float, tests: int = 0) -> None:
        """`answered_wait_s`: the engine's sum of all times to the first token.

        The engine may not count yrnode's `tests` in flight as waiting, so they neither begin nor end a wait.
        """
        explained_s = answered_wait_s - self._answered_wait_s
        self._answered_wait_s = answered_wait_s
        if not waiting:
            self.waited_s = 0.0
            self._updated_at = None
        elif self._updated_at is None:
            self._updated_at = now if waiting > tests else None
        elif explained_s > 0:
            self.waited_s = max(0.0, self.waited_s + now - self._updated_at - explained_s)
            self._updated_at = now

"""When periodic work is due. Work with the same period runs together, so that the process wakes up less often.

Most of the cost of a small periodic task is the wake-up itself, after which the CPU caches are cold. But not all work
runs at once: the queried servers would respond at once too, and their responses would delay everything else. So only
a few components share an offset, and each task continues in its own iteration of the event loop, so that an exit or a
request is handled in between.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import NamedTuple

COMPONENTS_PER_OFFSET = 4
DAEMON_OFFSET_S = random.random()  # noqa: S311  spreads the daemons of one host, protects no secret


def compute_delay(now: float, period_s: float, offset_s: float = DAEMON_OFFSET_S) -> float:
    """Return seconds from `now` (monotonic) until the work is due again: between half a period and one and a half.

    It is due at the multiples of the period after `offset_s`. Work that takes less than half a period runs once per
    period, and slower work has a pause of at least half a period.
    """
    turn = math.ceil((now - offset_s) / period_s + 0.5)
    return turn * period_s + offset_s - now


def spread_offsets() -> Iterator[float]:
    """Yield an offset in [0, 1) for each component, without end."""
    # Multiples of the golden ratio are spread evenly, however many there are.
    return ((DAEMON_OFFSET_S + 0.618 * (i // COMPONENTS_PER_OFFSET)) % 1.0 for i in itertools.count())


async def wait_turn(
    period_s: float, offset_s: float = DAEMON_OFFSET_S, is_needed: Callable[[], object] = lambda: True
) -> None:
    """Return when the work is due again. The task sleeps through the turns at which it is not needed."""
    loop = asyncio.get_running_loop()
    turn = loop.create_future()
    _get_turns(loop).add_waiter(_Waiter(turn, period_s, offset_s, is_needed))
    await turn


class _Waiter(NamedTuple):
    turn: asyncio.Future[None]
    period_s: float
    offset_s: float
    is_needed: Callable[[], object]


class _Turns:
    """The waiting tasks of one event loop. Those that are due together share a timer."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._by_time: dict[float, list[_Waiter]] = {}
        self._due: deque[_Waiter] = deque()

    def add_waiter(self, waiter: _Waiter) -> None:
        now = time.monotonic()
        at = round(now + compute_delay(now, waiter.period_s, waiter.offset_s), 3)
        if at not in self._by_time:
            self._loop.call_later(at - now, self._begin_turn, at)
        self._by_time.setdefault(at, []).append(waiter)

    def _begin_turn(self, at: float) -> None:
        if not self._due:
            self._loop.call_soon(self._continue_next)
        self._due += self._by_time.pop(at)

    def _continue_next(self) -> None:
        while self._due and not self._continue_task(self._due.popleft()):
            pass
        if self._due:
            self._loop.call_soon(self._continue_next)

    def _continue_task(self, waiter: _Waiter) -> bool:
        if waiter.turn.cancelled():
            return False
        try:
            if not waiter.is_needed():
                self.add_waiter(waiter)
                return False
            waiter.turn.set_result(None)
        except Exception as e:
            waiter.turn.set_exception(e)
        return True


_get_turns = lru_cache(_Turns)

"""Time limits of requests, and delays between retries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from random import uniform
from typing import TypeVar

T = TypeVar("T")


class Backoff:
    """Delays that double after each failure, from `first_s` to `last_s` seconds.

    Each delay is shortened at random by up to half, so that the nodes of a cluster do not retry at the same moment.
    """

    def __init__(self, first_s: float, last_s: float) -> None:
        self._first_s = first_s
        self._last_s = last_s
        self._next_s = first_s

    def next_s(self) -> float:
        delay_s = self._next_s
        self._next_s = min(delay_s * 2, self._last_s)
        return uniform(delay_s / 2, delay_s)  # noqa: S311

    def reset(self) -> None:
        self._next_s = self._first_s


async def run_with_timeout(work: Awaitable[T], timeout_s: float) -> T:
    """Return the result of `work`, or raise asyncio.TimeoutError.

    Unlike asyncio.wait_for before Python 3.12, it never loses a cancellation.
    """
    task = asyncio.ensure_future(work)
    try:
        done, _ = await asyncio.wait({task}, timeout=max(timeout_s, 0))
        if not done:
            raise asyncio.TimeoutError
        return task.result()
    finally:
        task.cancel()

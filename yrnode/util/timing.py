"""Time limits, and delays between retries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from dataclasses import dataclass
from random import uniform
from typing import TypeVar

T = TypeVar("T")


def compute_backoff(first_s: float, last_s: float, failures: int) -> float:
    """Return the delay after this many consecutive failures. It begins with `first_s` and doubles up to `last_s`."""
    # The exponent is limited, because the power could overflow.
    return min(first_s * 2.0 ** min(failures - 1, 64), last_s)


@dataclass
class Backoff:
    """Counts the failures of one retry loop, and returns its delays."""

    first_s: float
    last_s: float
    jitter: float = 0.0
    """Each delay is shortened at random by up to this share, so that nodes do not retry at the same moment."""
    failures: int = 0

    def next_s(self) -> float:
        self.failures += 1
        return compute_backoff(self.first_s, self.last_s, self.failures) * uniform(1 - self.jitter, 1)  # noqa: S311

    def reset(self) -> None:
        self.failures = 0


async def run_with_timeout(work: Awaitable[T], timeout_s: float) -> T:
    """Await `work` and return its result. After the timeout, cancel it and raise asyncio.TimeoutError.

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


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Return when the event is set, or after the timeout."""
    with contextlib.suppress(asyncio.TimeoutError):
        await run_with_timeout(event.wait(), timeout_s)

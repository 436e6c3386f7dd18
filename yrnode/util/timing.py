"""Time limits, and delays between retries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from random import uniform
from typing import Any, TypeVar

T = TypeVar("T")

LATE_S = 0.25
"""A timeout that fires this late has run while this process did not."""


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


async def wait_for_task(task: asyncio.Future[Any], timeout_s: float) -> bool:
    """Return whether the task has ended in time. It is not cancelled.

    After a pause of this process, the result may be waiting in a socket. So the task gets the lost time once more.
    """
    loop = asyncio.get_running_loop()
    timeout_s = max(timeout_s, 0)
    due_at = loop.time() + timeout_s
    await asyncio.wait({task}, timeout=timeout_s)
    if not task.done() and (late_s := loop.time() - due_at) > LATE_S:
        await asyncio.wait({task}, timeout=min(late_s, timeout_s))
    return task.done()


async def run_with_timeout(work: Awaitable[T], timeout_s: float) -> T:
    """Await `work` and return its result. After the timeout, cancel it and raise asyncio.TimeoutError.

    Unlike asyncio.wait_for before Python 3.12, it never loses a cancellation, and it allows for a pause.
    """
    task = asyncio.ensure_future(work)
    try:
        if not await wait_for_task(task, timeout_s):
            raise asyncio.TimeoutError
        return task.result()
    finally:
        task.cancel()


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Return when the event is set, or after the timeout."""
    waiting = asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait({waiting}, timeout=max(timeout_s, 0))
    finally:
        waiting.cancel()

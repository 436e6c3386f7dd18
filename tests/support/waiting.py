"""How tests wait: for a condition, with a generous deadline."""

from __future__ import annotations

import asyncio
import inspect
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

DEADLINE_S = 60.0
MAX_RELIEF_S = 0.3
DEADLINE_FACTOR = float(os.environ.get("YRNODE_TEST_DEADLINE_FACTOR", "1"))
"""A slow or busy machine needs a larger one."""


def scale(seconds: float) -> float:
    """Return a deadline for this machine. The functions of this module scale theirs by themselves."""
    return seconds * DEADLINE_FACTOR


def scale_timeout(seconds: float) -> str:
    """Return a short timeout for a cluster file. It grows on a slow machine, as the deadlines do."""
    return f"{round(scale(seconds) * 1000)}ms"


def wait_until(
    condition: Callable[[], Any],
    seconds: float = DEADLINE_S,
    report: Callable[[], object] = str,
    pause_s: float = 0.1,
) -> Any:
    """Return the first true value of the condition, or fail with the result of `report`."""
    seconds = scale(seconds)
    began = polled_at = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began
        if waited_s > seconds:
            raise AssertionError(f"not within {seconds:g} s: {report()}")
        # Each poll may cost a daemon some milliseconds of CPU, so only a short wait polls often.
        shortest_s = pause_s / 5 if waited_s < 2 else pause_s
        # Slow answers mean a busy host, on which frequent polls would delay what they wait for.
        relief_s = min(MAX_RELIEF_S, 5 * (time.monotonic() - polled_at))
        time.sleep(max(shortest_s, relief_s))
        polled_at = time.monotonic()
    return value


async def until(condition: Callable[[], Any], seconds: float = DEADLINE_S, report: Callable[[], object] = str) -> Any:
    """The same for an event loop. The condition may be asynchronous, such as a request, and is then polled less."""
    seconds = scale(seconds)
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if is_request := inspect.isawaitable(value):
            value = await value
        if value:
            return value
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds:g} s: {report()}")
        await asyncio.sleep(0.05 if is_request else 0.005)


def repeat_for(seconds: float) -> Iterator[None]:
    """For a loop that asserts that something stays true for this time."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        yield
        time.sleep(0.2)

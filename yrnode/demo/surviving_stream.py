"""Kill a rank while it streams a response through the relay, and show that the response goes on."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import pairwise

from yrnode.demo.client import stream_events

PROMPT = "1, 2, 3,"
TOKENS = 20
KILL_AFTER = 10


def stream_through_kill(url: str, kill: Callable[[], object]) -> Iterator[str]:
    """Yield the parts of a text for the user. Raises CommandFailed if the stream breaks off."""
    yield f"a stream through the relay: {PROMPT}"
    times = []
    for event in stream_events(f"{url}/completions", {"prompt": PROMPT, "max_tokens": TOKENS}):
        times.append(time.monotonic())
        yield event["choices"][0]["text"]
        if len(times) == KILL_AFTER:
            kill()
            yield " [ranks killed]"
    pause_s = max(later - earlier for earlier, later in pairwise(times))
    yield f"\nthe client got {len(times)} of {TOKENS} tokens and no error, with a pause of {pause_s:.1f} s"

"""Kill a rank while it streams an answer through the relay, and show that the answer goes on."""

from __future__ import annotations

import json
import time
import urllib.request
from collections.abc import Callable, Iterator
from itertools import pairwise

PROMPT = "1, 2, 3,"
TOKENS = 20
KILL_AFTER = 10
READ_TIMEOUT_S = 30.0


def stream_through_kill(url: str, kill: Callable[[], object]) -> Iterator[str]:
    """Yield the parts of a text for the user. Raises OSError, or LookupError for an error event."""
    body = {"model": "demo", "prompt": PROMPT, "max_tokens": TOKENS, "stream": True}
    request = urllib.request.Request(  # noqa: S310
        f"{url}/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    yield f"a stream through the relay: {PROMPT}"
    times = []
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=READ_TIMEOUT_S) as answer:
        for event in (json.loads(line[5:]) for line in answer if line.startswith(b"data: {")):
            times.append(time.monotonic())
            yield event["choices"][0]["text"]
            if len(times) == KILL_AFTER:
                kill()
                yield " [ranks killed]"
    pause_s = max(later - earlier for earlier, later in pairwise(times))
    yield f"\nthe client got {len(times)} of {TOKENS} tokens and no error, with a pause of {pause_s:.1f} s"

"""Clients that send one request after another, whatever has become of the previous one."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

MAX_REQUESTS = 10_000


@contextlib.contextmanager
def crowd(count: int, send: Callable[[], object], pause_s: float = 0.2) -> Iterator[list[bool]]:
    """Yield the results so far: whether `send` has returned something, and has not raised OSError."""
    results, ended = [], threading.Event()

    def run() -> None:
        for _ in range(MAX_REQUESTS):
            try:
                results.append(bool(send()))
            except (OSError, ValueError):
                results.append(False)
            if ended.wait(pause_s):
                return

    for _ in range(count):
        threading.Thread(target=run, daemon=True).start()
    try:
        yield results
    finally:
        ended.set()

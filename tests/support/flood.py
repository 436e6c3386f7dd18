"""Overload the API of a test's own node."""

from __future__ import annotations

import contextlib
import resource
import threading
from collections.abc import Iterator

from tests.api.api_thread import ask, connect
from tests.support.node import RunningNode
from tests.support.waiting import scale

FLOODS = (
    b"POST /control/stop HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"\x16\x03\x01\r\n\r\n",
)


@contextlib.contextmanager
def flooded(node: RunningNode) -> Iterator[None]:
    """A thousand connections that request streams, and clients that send requests and garbage."""
    port, over = int(node.api.rpartition(":")[2]), threading.Event()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4096), hard))

    def flood(request: bytes) -> None:
        while not over.is_set():
            with contextlib.suppress(OSError):
                ask(port, request, seconds=5)

    threads = [threading.Thread(target=flood, args=(request,)) for request in FLOODS]
    with contextlib.ExitStack() as stack:
        for _ in range(1000):
            with contextlib.suppress(OSError):
                stack.enter_context(connect(port, 5)).sendall(b"GET /stream HTTP/1.1\r\nHost: localhost\r\n\r\n")
        for t in threads:
            t.start()
        try:
            yield
        finally:
            over.set()
            for t in threads:
                t.join(scale(30))
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

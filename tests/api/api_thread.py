"""The API in a thread of its own, so that a test can misbehave as a client, and plain sockets to do it with."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.api.fake_node_handle import FakeNodeHandle
from tests.support.waiting import scale
from yrnode.api.server import ApiServer


class ApiThread:
    """`records`: what yrnode has logged."""

    def __init__(self, where: Path) -> None:
        self.node = FakeNodeHandle(where)
        self.path = where / "y.sock"
        self.records: list[str] = []
        self._started = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()))

    @property
    def port(self) -> int:
        return self._api.port

    def start(self) -> None:
        self._thread.start()
        assert self._started.wait(scale(30))

    def close(self) -> None:
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self._end.set)
            self._thread.join(scale(30))
        assert not self._thread.is_alive()

    def count_tasks(self) -> int:
        async def count() -> int:
            return len(asyncio.all_tasks())

        return asyncio.run_coroutine_threadsafe(count(), self.loop).result(scale(30))

    async def _serve(self) -> None:
        self.loop, self._end = asyncio.get_running_loop(), asyncio.Event()
        handler = logging.Handler()
        handler.emit = lambda r: self.records.append(r.getMessage())  # type: ignore[method-assign]
        logging.getLogger("yrnode.api").addHandler(handler)
        self._api = ApiServer(self.node, "127.0.0.1", 0, self.path)
        await self._api.start()
        self._started.set()
        await self._end.wait()
        await self._api.close()
        logging.getLogger("yrnode.api").removeHandler(handler)


def count_objects() -> int:
    """The reachable containers and instances of this process."""
    gc.collect()
    return len(gc.get_objects())


@contextlib.contextmanager
def served(where: Path) -> Iterator[ApiThread]:
    found = ApiThread(where)
    found.start()
    try:
        yield found
    finally:
        found.close()


def connect(to: int | Path, seconds: float = 30.0) -> socket.socket:
    """Connect to a TCP port of this host, or to a Unix socket."""
    s = socket.socket(socket.AF_INET if isinstance(to, int) else socket.AF_UNIX)
    s.settimeout(seconds)
    s.connect(("127.0.0.1", to) if isinstance(to, int) else str(to))
    return s


def ask(to: int | Path, *parts: bytes, seconds: float = 30.0, half: bool = False) -> bytes:
    """Send a request and return what arrives until the end of the response's headers. `half`: then send no more."""
    with connect(to, seconds) as s:
        return answer(s, *parts, half=half)


def answer(s: socket.socket, *parts: bytes, half: bool = False) -> bytes:
    found = b""
    with contextlib.suppress(OSError):
        for part in parts:
            s.sendall(part)
        if half:
            s.shutdown(socket.SHUT_WR)
    with contextlib.suppress(OSError):
        while b"\r\n\r\n" not in found and (more := s.recv(65536)):
            found += more
    return found


def code(found: bytes) -> int:
    """The status of a response, 0 if there is none."""
    words = found.split(b" ", 2)
    return int(words[1]) if found.startswith(b"HTTP/1.") and len(words) > 1 and words[1].isdigit() else 0


def get(to: int | Path, path: str, seconds: float = 30.0) -> int:
    return code(ask(to, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode(), seconds=seconds))

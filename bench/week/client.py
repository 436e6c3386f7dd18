"""The client of the week: four requests a second to one address, half of them streamed, and never a retry."""

from __future__ import annotations

import asyncio
import threading
import time
from contextvars import ContextVar
from itertools import pairwise
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from bench.week.record import Outcome, Request
from tests.support.netns import Namespace
from tests.support.steady_client import is_complete

PERIOD_S = 0.25
TIMEOUT_S = 30.0
WAITING_TIMEOUT_S = 120.0
MAX_DURATION_S = 2 * 3600.0
STREAMED_TOKENS = 40
OTHER_TOKENS = 8
PROMPTS = 50
"""They repeat, so that the ranks also read from the external cache."""
_PORT = ContextVar("port", default=0)


class _PortRecorder(aiohttp.TCPConnector):
    """Records the local port for the task of each request, because a request without an answer does not show it."""

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        connection = await super().connect(*args, **kwargs)
        if connection.transport is not None:
            _, port = connection.transport.get_extra_info("sockname")
            _PORT.set(port)
        return connection


class Client:
    """Sends from `host` while its `with` block runs, and then waits for the unfinished requests."""

    def __init__(
        self,
        host: Namespace,
        url: str,
        model: str,
        waits: bool = False,
        max_duration_s: float = MAX_DURATION_S,
        headers: dict[str, str] | None = None,
    ) -> None:
        self._waits = waits
        self._max_duration_s = max_duration_s
        self.requests: list[Request] = []
        self._host = host
        self._url = f"{url}/v1/completions"
        self._model = model
        self._headers = headers
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Client:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _run(self) -> None:
        with self._host.entered():
            asyncio.run(self._send_requests())

    async def _send_requests(self) -> None:
        connector = _PortRecorder(limit=0, force_close=not self._waits)
        timeout = aiohttp.ClientTimeout(WAITING_TIMEOUT_S if self._waits else TIMEOUT_S)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout, headers=self._headers) as http:
            began = time.monotonic()
            tasks: list[asyncio.Task[None]] = []
            while not self._done.is_set() and time.monotonic() - began < self._max_duration_s:
                tasks.append(asyncio.create_task(self._send_request(http, len(tasks))))
                await asyncio.sleep(began + len(tasks) * PERIOD_S - time.monotonic())
            await asyncio.gather(*tasks)

    async def _send_request(self, http: aiohttp.ClientSession, number: int) -> None:
        is_streamed = number % 2 == 0
        body = {
            "model": self._model,
            "prompt": f"Text {number % PROMPTS}. " * 40,
            "max_tokens": STREAMED_TOKENS if is_streamed else OTHER_TOKENS,
            "ignore_eos": True,
            "stream": is_streamed,
        }
        sent_at = time.time()
        outcome = Outcome.FAILED
        pause_s = 0.0
        try:
            async with http.post(self._url, json=body) as answer:
                outcome = Outcome.CUT if answer.status == 200 else Outcome.FAILED
                lines = [(time.time(), line) async for line in answer.content if line.strip() and line[:1] != b":"]
            text = b"".join(line for _, line in lines).decode()
            pause_s = max((later - earlier for (earlier, _), (later, _) in pairwise(lines)), default=0.0)
            error = f"HTTP {answer.status} {text[-100:]!r}"
            if answer.status == 200 and is_complete(text, is_streamed):
                outcome = Outcome.ANSWERED
                error = ""
        except (aiohttp.ClientError, asyncio.TimeoutError, ValueError) as e:
            error = repr(e)
        self.requests.append(Request(sent_at, time.time(), outcome, error, pause_s, _PORT.get()))

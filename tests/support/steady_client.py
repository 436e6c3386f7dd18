"""A client that sends requests at a fixed rate, and counts those that fail or are cut off. It never retries."""

from __future__ import annotations

import asyncio
import itertools
import json
import threading

import aiohttp

PERIOD_S = 0.1
TIMEOUT_S = 60.0
STREAM_EVERY = 5


class SteadyClient:
    """Sends while its `with` block runs, then waits for the unfinished requests.

    Every fifth request streams `stream_tokens` tokens. If that takes more than 0.5 s, the server is never idle.
    `failed`: the errors of requests without status 200. `cut`: of those with status 200 and an incomplete answer.
    `prefix`: of every prompt. A long one is read from the cache.
    """

    def __init__(
        self,
        url: str,
        model: str = "demo",
        stream_tokens: int = 40,
        prefix: str = "",
        period_s: float = PERIOD_S,
        *,
        key: str = "",
    ) -> None:
        self._url, self._model, self._stream_tokens = f"{url}/v1/completions", model, stream_tokens
        self._headers = {"Authorization": f"Bearer {key}"} if key else {}
        self._prefix = prefix
        self._period_s = period_s
        self.sent = self.completed = 0
        self.failed: list[str] = []
        self.cut: list[str] = []
        self._done = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._send_requests()))

    def __enter__(self) -> SteadyClient:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def assert_nothing_lost(self) -> None:
        assert not self.failed + self.cut, f"of {self.sent} requests, failed: {self.failed}, cut: {self.cut}"
        assert self.completed == self.sent > 0

    async def _send_requests(self) -> None:
        connector, tasks = aiohttp.TCPConnector(limit=0, force_close=True), []
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(TIMEOUT_S)) as http:
            while not self._done.is_set():
                tasks.append(asyncio.create_task(self._send_request(http, self.sent)))
                self.sent += 1
                await asyncio.sleep(self._period_s)
            await asyncio.gather(*tasks)

    async def _send_request(self, http: aiohttp.ClientSession, number: int) -> None:
        stream = number % STREAM_EVERY == 0
        tokens, errors = self._stream_tokens if stream else 2, self.failed
        body = {
            "model": self._model,
            "prompt": f"{self._prefix}{number}",
            "max_tokens": tokens,
            "ignore_eos": True,
            "stream": stream,
        }
        try:
            async with http.post(self._url, json=body, headers=self._headers) as answer:
                errors = self.cut if answer.status == 200 else self.failed
                text = await answer.text()
            if answer.status == 200 and is_complete(text, stream):
                self.completed += 1
            else:
                errors.append(f"request {number}: HTTP {answer.status} {text[-200:]!r}")
        except (aiohttp.ClientError, asyncio.TimeoutError, ValueError) as e:
            errors.append(f"request {number}: {e!r}")


def is_complete(text: str, stream: bool) -> bool:
    """An aborted request may also end with [DONE], but has another finish reason."""
    events = (line for line in text.splitlines() if line and not line.startswith(":"))
    chunks = [line.removeprefix("data: ") for line in events] if stream else [text]
    if stream and (not chunks or chunks.pop() != "[DONE]"):
        return False
    choices = itertools.chain.from_iterable(json.loads(chunk).get("choices", ()) for chunk in chunks)
    return any(choice.get("finish_reason") == "length" for choice in choices)

"""The judge: clients that know nothing of the supervisor, and record which requests got a right answer."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp

from bench.outages.record import Outcome, Request

MODEL = "demo"
INSTRUCTION = "Read the row of numbers below and go on with it in the same way. " * 3
"""All prompts begin with it, so that there are blocks to find in a cache."""


@dataclass(frozen=True)
class Load:
    """For each address. `clients`: each waits for its answer, and then for `pause_s`. With None, a new request begins
    after each `pause_s`. `patience_s`: then a client gives up."""

    clients: int | None
    pause_s: float
    patience_s: float
    tokens: int = 4


STEADY = Load(None, 1.0, 60.0)
LOADS = {"idle": STEADY, "steady": STEADY, "retrying": Load(3, 2.0, 8.0), "overload": Load(16, 0.0, 120.0, 20)}
"""The clients of `idle` come only after the fault. `overload` meets ranks with two seats."""
ERROR_PAUSE_S = 1.0


class Judge:
    """Its times are those of the wall clock, as in yrnode's events."""

    def __init__(self, http: aiohttp.ClientSession, urls: Sequence[str], seed: str) -> None:
        self._http, self._urls, self._random = http, urls, random.Random(seed)
        self._requests: list[Request] = []
        self._tasks: set[asyncio.Task[Any]] = set()

    def list_requests(self, zero: float, now: float) -> list[Request]:
        """Return all requests, with times that are relative to `zero`."""
        return [
            r._replace(sent_at=round(r.sent_at - zero, 2), ended_at=round(min(r.ended_at, now) - zero, 2))
            for r in self._requests
        ]

    def start(self, load: Load, replicas: int) -> None:
        for address in range(len(self._urls)):
            if load.clients is None:
                self._run_in_background(self._send_steadily(address, load))
            for _ in range((load.clients or 0) * replicas):
                self._run_in_background(self._run_client(address, load))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _run_in_background(self, work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _send_steadily(self, address: int, load: Load) -> None:
        while True:
            self._run_in_background(self.send(address, load.tokens, load.patience_s))
            await asyncio.sleep(load.pause_s)

    async def _run_client(self, address: int, load: Load) -> None:
        while True:
            outcome = await self.send(address, load.tokens, load.patience_s)
            pause_s = {"right": load.pause_s, "abandoned": 0.0}.get(outcome, ERROR_PAUSE_S)
            await asyncio.sleep(pause_s * self._random.uniform(0.5, 1.0))

    async def send(
        self, address: int, tokens: int = 4, patience_s: float = 600.0, padding: int = 0, is_long: bool = False
    ) -> Outcome:
        """Let the model count. `padding`: further tokens of the prompt."""
        first = self._random.randrange(100, 900)
        prompt = f"{INSTRUCTION}{'so ' * padding}{first}, {first + 1}, {first + 2},"
        body = {"model": MODEL, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
        at, request = len(self._requests), Request(address, time.time(), float("inf"), "open", is_long)
        self._requests.append(request)
        outcome: Outcome
        try:
            url, timeout = f"{self._urls[address]}/v1/completions", aiohttp.ClientTimeout(patience_s)
            async with self._http.post(url, json=body, timeout=timeout) as response:
                answer = await response.json(content_type=None)
            choice = answer["choices"][0]
            is_right = choice["text"].startswith(f" {first + 3}, {first + 4},")
            # A server that stops ends its requests early, with status 200.
            outcome = "error" if choice["finish_reason"] != "length" else "right" if is_right else "wrong"
        except asyncio.TimeoutError:
            outcome = "abandoned"
        except (aiohttp.ClientError, ValueError, LookupError, TypeError):
            outcome = "error"
        self._requests[at] = request._replace(ended_at=time.time(), outcome=outcome)
        return outcome

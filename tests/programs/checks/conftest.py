"""What several tests of checks need: a context, a clock, and fake servers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import pytest_asyncio
from aiohttp import web

from tests.programs.checks.cached_ranks import CachedRanks
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.util.loop_monitor import LoopMonitor

SUBJECT = CheckSubject("worker", "i1", None)
RANK = CheckSubject("rank/serve/0", "i1", 1)
COMPLETION = {"choices": [{"text": "", "finish_reason": "length"}], "usage": {"completion_tokens": 1}}

Serve = Callable[..., Awaitable[str]]


@pytest_asyncio.fixture
async def serve(virtual_clock: None, serve: Serve) -> Serve:
    """These tests shorten the timeouts, also of requests that must be answered."""
    return serve


@pytest_asyncio.fixture
async def ranks(serve: Serve) -> CachedRanks:
    ranks = CachedRanks()
    ranks.url = await serve(*ranks.routes)
    return ranks


@dataclass
class Server:
    """A rank or a router. `status`: None for no answer. `statuses`: of the next answers, before `status` applies.
    `rates`: by how much each metric rises between two samples."""

    body: Any
    status: int | None = 200
    statuses: list[int | None] = field(default_factory=list)
    load: int = 0
    waiting: int = 0
    rates: dict[str, int] = field(default_factory=dict)
    requests: list[dict] = field(default_factory=list)
    keys: list[str | None] = field(default_factory=list)
    samples: int = 0
    url: str = ""
    metrics_status: int = 200

    async def handle(self, request: web.Request) -> web.Response:
        if request.path == "/load":
            return web.json_response({"server_load": self.load})
        if request.path == "/metrics":
            self.samples += 1
            values = {name: rate * self.samples for name, rate in self.rates.items()}
            values |= {"num_requests_running": 0, "num_requests_waiting": self.waiting}
            lines = (f'vllm:{name}{{finished_reason="length"}} {value}\n' for name, value in values.items())
            return web.Response(text="".join(lines), status=self.metrics_status)
        self.requests.append(await request.json() if request.content_type == "application/json" else {})
        self.keys.append(request.headers.get("Authorization"))
        status = self.statuses.pop(0) if self.statuses else self.status
        if status is None:
            await asyncio.Event().wait()
        return web.Response(status=status) if self.body is None else web.json_response(self.body, status=status)


def create_answer(place: Any) -> dict[str, Any]:
    """`place`: where a decode rank finds the blocks of the prompt."""
    return {**COMPLETION, "kv_transfer_params": place}


class Clock(LoopMonitor):
    """A clock that the test sets."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0

    def start(self) -> None:
        pass

    def get_time(self) -> float:
        return self.now


def create_context(
    http: Any = None,
    store: Any = None,
    etcd_available_s: float = 1000.0,
    clock: LoopMonitor | None = None,
    **of_ranks: Any,
) -> CheckContext:
    """`of_ranks`: fields of `RankContext`."""
    shared = {RankContext: RankContext(**of_ranks)}
    return CheckContext(http, store, lambda: etcd_available_s, clock or LoopMonitor(), shared=shared)

"""What several tests of checks need: a context, a clock, and HTTP servers."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import aiohttp
import pytest_asyncio
from aiohttp import web

from tests.programs.checks.cached_ranks import CachedRanks
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.base.checks.loop_monitor import LoopMonitor
from yrnode.programs.vllm.checks.rank_check import RankContext

SUBJECT = CheckSubject("worker", "i1", None)
RANK = CheckSubject("rank/serve/0", "i1", 1)
COMPLETION = {"choices": [{"text": "", "finish_reason": "length"}], "usage": {"completion_tokens": 1}}

Serve = Callable[..., Awaitable[str]]


@pytest_asyncio.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(trust_env=False) as session:
        yield session


@pytest_asyncio.fixture
async def serve() -> AsyncIterator[Serve]:
    """Starts a server with these routes and returns its URL."""
    runners: list[web.AppRunner] = []

    async def start(*routes: web.RouteDef, ssl_context: ssl.SSLContext | None = None) -> str:
        app = web.Application()
        app.add_routes(routes)
        runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
        runners.append(runner)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=ssl_context).start()
        return f"{'https' if ssl_context else 'http'}://127.0.0.1:{runner.addresses[0][1]}"

    yield start
    for runner in runners:
        await runner.cleanup()


@pytest_asyncio.fixture
async def ranks(serve: Serve) -> CachedRanks:
    ranks = CachedRanks()
    ranks.url = await serve(*ranks.routes)
    return ranks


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

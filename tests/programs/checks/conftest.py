"""What several tests of checks need: a context, a clock, and ranks with a cache."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest_asyncio

from tests.programs.checks.cached_ranks import CachedRanks
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.base.checks.loop_monitor import LoopMonitor
from yrnode.programs.vllm.checks.rank_check import RankContext

SUBJECT = CheckSubject("worker", "i1", None)
RANK = CheckSubject("rank/serve/0", "i1", 1)
COMPLETION = {"choices": [{"text": "", "finish_reason": "length"}], "usage": {"completion_tokens": 1}}

Serve = Callable[..., Awaitable[str]]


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

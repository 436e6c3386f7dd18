"""Find out whether a rank only waits for another one: with balance scheduling, no rank admits a request while any
rank of the group is full. Its requests are then queued, although its own metrics stand still."""

from __future__ import annotations

import asyncio

from yrnode.model.check_params import ProgressParams
from yrnode.policy.ranks.stall_limit import FULL_CACHE
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, EngineReading, may_be_before, read_engines

SERVERS_AT_ONCE = 16
READ_TIMEOUT_S = 2.0
VARIABLE_IGNORED_SINCE = "0.35.0"


def may_wait_for_full_rank(activity: EngineActivity, now: float) -> bool:
    """A full KV cache and a stuck transfer belong to one rank, so the work of others does not explain them."""
    reading = activity.reading
    if reading is None or activity.get_stalled_s(now) < activity.stall_threshold_s / 2:
        return False
    return reading.waiting > 0 and not reading.running and not reading.deferred and reading.cache_usage < FULL_CACHE


class FullRanks:
    def __init__(self, context: CheckContext, params: ProgressParams) -> None:
        self._context = context
        self._params = params
        self._full: dict[str, list[EngineReading]] = {}
        """By URL: the last readings of servers with a full engine."""
        self._turn = 0

    async def is_any_working(self) -> bool:
        """Whether a full rank has computed since the previous call. Until one is known, the servers take turns."""
        urls = list(self._full)[:1]
        if not urls:
            servers = self._context.get_shared(RankContext).list_group_urls(self._params["group"])
            self._turn = self._turn if self._turn < len(servers) else 0
            urls = list(servers[self._turn : self._turn + SERVERS_AT_ONCE])
            self._turn += SERVERS_AT_ONCE
        readings = dict(zip(urls, await asyncio.gather(*map(self._read, urls)), strict=True))
        before = self._full
        seats = await self._count_seats()
        self._full = {url: engines for url, engines in readings.items() if any(e.running >= seats for e in engines)}
        pairs = (pair for url in before.keys() & self._full for pair in zip(before[url], readings[url], strict=True))
        return any(new.running >= seats and new.has_computed_since(old) for old, new in pairs)

    async def _count_seats(self) -> int:
        is_set = self._params.get("balances_by_variable")
        if is_set and await may_be_before(self._context.http, self._params["url"], VARIABLE_IGNORED_SINCE):
            return 1
        return self._params["seats"]

    async def _read(self, url: str) -> list[EngineReading]:
        try:
            return await read_engines(self._context.http, url, self._params.get("ranks", ()), READ_TIMEOUT_S)
        except READ_ERRORS:
            return []

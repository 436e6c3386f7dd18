"""Fake servers of several ranks that share an external cache."""

from __future__ import annotations

import asyncio
from dataclasses import astuple, dataclass, field

from aiohttp import web

from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS

PROMPT_WORDS = FIRST_WORDS
COUNTERS = (
    "prefix_cache_queries",
    "prefix_cache_hits",
    "external_prefix_cache_queries",
    "external_prefix_cache_hits",
)


def format_counts(counts: CacheCounts) -> str:
    values = zip(COUNTERS, astuple(counts), strict=True)
    return "".join(f'vllm:{name}_total{{engine="0"}} {value}\n' for name, value in values)


@dataclass
class CachedRanks:
    """`dead_links`: ranks that do not answer prompts from the external cache within `slow_s`. `hung`: ranks that
    answer nothing. `islands`: ranks with a cache of their own, by its name. `block`: shorter prompts have no hit.
    `max_words`: longer prompts are rejected. `slow_words`, `fatal_words`: they get no answer, or `fatal_status`.
    `clients`: what they add to the counters during each request."""

    url: str = ""
    external_cache: set[tuple[str, str]] = field(default_factory=set)
    local_caches: dict[str, set[str]] = field(default_factory=dict)
    counts: dict[str, CacheCounts] = field(default_factory=dict)
    requests: list[tuple[str, str]] = field(default_factory=list)
    dead_links: set[str] = field(default_factory=set)
    slow_s: float = 60.0
    hung: set[str] = field(default_factory=set)
    islands: dict[str, str] = field(default_factory=dict)
    block: int = 16
    max_words: int = 100_000
    slow_words: int = 100_000
    fatal_words: int = 100_000
    fatal_status: int = 500
    status: int = 200
    has_prefix_caching: bool = True
    has_counters: bool = True
    clients: CacheCounts = field(default_factory=CacheCounts)

    @property
    def hits(self) -> dict[str, float]:
        return {rank: counts.external_hits for rank, counts in self.counts.items() if counts.external_hits}

    @property
    def lengths(self) -> list[int]:
        return [len(prompt.split()) for _, prompt in self.requests]

    @property
    def routes(self) -> tuple[web.RouteDef, ...]:
        return (
            web.post("/{rank}/v1/completions", self.complete),
            web.get("/{rank}/metrics", self.get_metrics),
            web.get("/{rank}/health", self.get_health),
        )

    async def complete(self, request: web.Request) -> web.Response:
        rank, body = request.match_info["rank"], await request.json()
        prompt: str = body["prompt"]
        words = len(prompt.split())
        self.requests.append((rank, prompt))
        if words > self.max_words:
            return web.json_response({"error": {"message": "too long"}}, status=400)
        if self.status != 200 or words > self.fatal_words:
            return web.json_response({}, status=self.fatal_status if words > self.fatal_words else self.status)
        local_cache = self.local_caches.setdefault(rank, set())
        key = self.islands.get(rank, ""), prompt
        local = words * (prompt in local_cache)
        external = (words - local) * (key in self.external_cache)
        rise = CacheCounts(words * self.has_prefix_caching, local, words - local, external)
        self.counts[rank] = self.counts.get(rank, CacheCounts()) + rise + self.clients
        if external and rank in self.dead_links:
            await asyncio.sleep(self.slow_s)
        if rank in self.hung or words > self.slow_words:
            await asyncio.sleep(60)
        if words > self.block:
            local_cache.update([prompt] * self.has_prefix_caching)
            self.external_cache.add(key)
        usage = {"prompt_tokens": words, "completion_tokens": body["max_tokens"]}
        return web.json_response({"choices": [{"finish_reason": "length"}], "usage": usage})

    async def get_metrics(self, request: web.Request) -> web.Response:
        counts = self.counts.get(request.match_info["rank"], CacheCounts())
        return web.Response(text=format_counts(counts) if self.has_counters else "")

    async def get_health(self, _: web.Request) -> web.Response:
        return web.Response()

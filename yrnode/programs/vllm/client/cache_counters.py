"""Read the cache counters of vLLM's /metrics, in tokens, for each engine behind a server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import aiohttp

from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, read_metrics, split_by_engine, sum_values
from yrnode.programs.vllm.client.prompt_length import Hit

_COUNTERS = (
    b"vllm:prefix_cache_queries_total{",
    b"vllm:prefix_cache_hits_total{",
    b"vllm:external_prefix_cache_queries_total{",
    b"vllm:external_prefix_cache_hits_total{",
)
"""The counters in the order of `CacheCounts`."""
_PROCESS_START = b"process_start_time_seconds"
_CREATED = (b"vllm:prefix_cache_queries_created{", b"vllm:external_prefix_cache_queries_created{")
_PREFIXES = (b"vllm:prefix_cache_", b"vllm:external_prefix_cache_", _PROCESS_START)
COUNT_DELAYS_S = (0.0, 0.1, 0.4)
"""With several API servers, one may answer a request before another one has counted it."""

CounterStart = tuple[bytes, ...]
"""The lines that say when the process and its counters started. If they change, the counters have restarted at 0."""


async def read_cache_counts(http: aiohttp.ClientSession, url: str, ranks: Sequence[int] = ()) -> CacheCounts | None:
    """Return the counts of one engine, or of all engines of the server. None if they are not available."""
    try:
        (counters,) = parse_cache_counters(await read_metrics(http, url), ranks)
    except READ_ERRORS:
        return None
    return counters[1] if counters else None


async def read_rise(
    read: Callable[[], Awaitable[CacheCounts | None]], before: CacheCounts | None, tokens: int
) -> CacheCounts | None:
    """Return how the counters have risen, once they include a prompt of so many tokens.

    None if they are not available.
    """
    rise = None
    for delay_s in COUNT_DELAYS_S if before else ():
        await asyncio.sleep(delay_s)
        after = await read()
        rise = after.subtract(before) if after and before else None
        if rise is None or max(rise.local_queries, rise.external_queries) >= tokens:
            break
    return rise


def find_local_hit(rise: CacheCounts | None, tokens: int) -> Hit:
    return _find_hit(rise.local_queries, rise.local_hits, tokens) if rise else Hit.NOT_COUNTED


def find_external_hit(rise: CacheCounts | None, tokens: int) -> Hit:
    """Classify the prompt's hit in the external cache. The prompt must not be in the local cache."""
    return _find_hit(rise.external_queries, rise.external_hits, tokens) if rise else Hit.NOT_COUNTED


def _find_hit(queries: float, hits: float, tokens: int) -> Hit:
    """Classify the rise of the cache's counters.

    Clients raise the same counters. But with fewer misses than the prompt has tokens, it has had a hit.
    """
    if hits:
        return Hit.PROVEN if queries - hits < tokens else Hit.POSSIBLE
    return Hit.NONE if queries else Hit.NOT_COUNTED


def parse_cache_counters(page: bytes, ranks: Sequence[int] = ()) -> list[tuple[CounterStart, CacheCounts] | None]:
    """Return the counters of each engine as in `split_by_engine`, None if it has none.

    ValueError if a number is invalid.
    """
    lines = [line for line in page.split(b"\n") if line.startswith(_PREFIXES)]
    process = [line for line in lines if line.startswith(_PROCESS_START)]
    return [_parse_engine(process, engine) for engine in split_by_engine(lines, ranks)]


def _parse_engine(process: list[bytes], lines: list[bytes]) -> tuple[CounterStart, CacheCounts] | None:
    if not any(line.startswith(_COUNTERS) for line in lines):
        return None
    created = sorted(line for line in lines if line.startswith(_CREATED))
    return (*process, *created), CacheCounts(*(sum_values(lines, name) for name in _COUNTERS))

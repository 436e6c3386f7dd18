"""Read the cache counters of vLLM's /metrics, in tokens, for each engine behind a server."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

import aiohttp

from yrnode.checks.http import read_page
from yrnode.explain.status.cache_stats import CacheCounts

_COUNTERS = {
    b"vllm:prefix_cache_queries_total": 0,
    b"vllm:prefix_cache_hits_total": 1,
    b"vllm:external_prefix_cache_queries_total": 2,
    b"vllm:external_prefix_cache_hits_total": 3,
}
"""The position of each counter in `CacheCounts`."""
_PROCESS_START = b"process_start_time_seconds"
_CREATED = (b"vllm:prefix_cache_queries_created", b"vllm:external_prefix_cache_queries_created")
_PREFIXES = (b"vllm:prefix_cache_", b"vllm:external_prefix_cache_", _PROCESS_START)

CounterStart = tuple[bytes, ...]
"""The lines that say when the process and its counters started. If they change, the counters have restarted at 0."""


def split_by_engine(lines: Iterable[bytes], ranks: Sequence[int]) -> list[list[bytes]]:
    """The metrics of each of these engines, or all metrics together if `ranks` is empty."""
    if not ranks:
        return [list(lines)]
    by_engine: dict[bytes, list[bytes]] = {b"%d" % rank: [] for rank in ranks}
    for line in lines:
        by_engine.get(line.partition(b'engine="')[2].partition(b'"')[0], []).append(line)
    return list(by_engine.values())


def get_value(line: bytes) -> float:
    """The value of one line of the metrics page."""
    return float(line.rpartition(b" ")[2])


async def read_cache_counts(http: aiohttp.ClientSession, url: str, ranks: Sequence[int] = ()) -> CacheCounts | None:
    """The counts of one engine, or of all engines of the server. None if they are not available."""
    try:
        (counters,) = parse_cache_counters(await read_page(http, f"{url}/metrics") or b"", ranks)
    except (aiohttp.ClientError, asyncio.TimeoutError, ValueError):
        return None
    return counters[1] if counters else None


def parse_cache_counters(page: bytes, ranks: Sequence[int] = ()) -> list[tuple[CounterStart, CacheCounts] | None]:
    """The counters of each engine as in `split_by_engine`, None if it has none. ValueError if a number is invalid."""
    lines = [line for line in page.split(b"\n") if line.startswith(_PREFIXES)]
    process = [line for line in lines if line.startswith(_PROCESS_START)]
    return [_parse_engine(process, engine) for engine in split_by_engine(lines, ranks)]


def _parse_engine(process: Sequence[bytes], lines: Iterable[bytes]) -> tuple[CounterStart, CacheCounts] | None:
    values = [0.0, 0.0, 0.0, 0.0]
    found = False
    created = []
    for line in lines:
        name = line.partition(b"{")[0]
        if name in _COUNTERS:
            values[_COUNTERS[name]] += get_value(line)
            found = True
        elif name in _CREATED:
            created.append(line)
    return ((*process, *sorted(created)), CacheCounts(*values)) if found else None

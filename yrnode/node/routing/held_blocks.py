"""A prefill rank has answered a request before decode fetches its blocks. A drain has to wait for that too."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_backends
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, EngineReading, read_engines
from yrnode.programs.vllm.spec.decode_ranks import list_decode_groups

READ_TIMEOUT_S = 2.0


async def count_pending_transfers(http: aiohttp.ClientSession, cluster: Cluster, groups: Collection[str]) -> int:
    """Return how many requests may still need the blocks of these groups, which have no requests themselves.

    Neither sign is enough alone: the blocks of an aborted request stay for minutes, and a request that waits at
    decode may come from another prefill group.
    """
    targets = {name: list_decode_groups(cluster, name) for name in groups if name in cluster.groups}
    prefill = [name for name, decode in targets.items() if decode]
    if not any(reading.cache_usage for reading in await _read_groups(http, cluster, prefill)):
        return 0
    decode = {name for names in targets.values() for name in names}
    return sum(reading.waiting for reading in await _read_groups(http, cluster, decode))


async def _read_groups(http: aiohttp.ClientSession, cluster: Cluster, groups: Iterable[str]) -> list[EngineReading]:
    urls = (backend.url for name in groups for backend in list_group_backends(cluster, name))
    return await asyncio.gather(*(_read_server(http, url) for url in urls))


async def _read_server(http: aiohttp.ClientSession, url: str) -> EngineReading:
    """A server that does not answer transfers nothing."""
    try:
        [reading] = await read_engines(http, url, (), READ_TIMEOUT_S)
    except READ_ERRORS:
        return EngineReading()
    return reading

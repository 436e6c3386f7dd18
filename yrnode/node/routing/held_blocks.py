"""A prefill rank has answered a request before decode fetches its blocks. A drain has to wait for that too."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_backends
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, EngineReading, read_engines
from yrnode.programs.vllm.spec.decode_ranks import list_decode_groups

READ_TIMEOUT_S = 2.0


async def count_pending_transfers(
    http: aiohttp.ClientSession,
    cluster: Cluster,
    groups: Collection[str],
    goals: Mapping[str, float],
    lost_nodes: Collection[str] = (),
) -> tuple[int | None, Mapping[str, float]]:
    """Return how many requests may still need the blocks of these idle groups, and the `goals` for the next call.
    The number is None if a decode server does not report in time.

    Held blocks alone are no reason to wait, because those of an aborted request stay for minutes. Only the requests
    that wait at decode during its first reading can need them. A goal is the number of requests that a decode server
    has admitted when these are through.
    """
    targets = {name: list_decode_groups(cluster, name) for name in groups if name in cluster.groups}
    prefill = await _read_groups(http, cluster, (name for name, decode in targets.items() if decode), lost_nodes)
    if not any(reading is None or reading.cache_usage for reading in prefill.values()):
        return 0, goals
    decode = await _read_groups(http, cluster, {name for names in targets.values() for name in names}, lost_nodes)
    goals = dict(goals)
    pending = 0
    for url, reading in decode.items():
        if reading is not None:
            admitted = reading.successes + reading.engine_errors + reading.running
            goal = goals.setdefault(url, admitted + reading.waiting)
            pending += max(0, min(reading.waiting, int(goal - admitted)))
    return None if None in decode.values() else pending, goals


async def _read_groups(
    http: aiohttp.ClientSession, cluster: Cluster, groups: Iterable[str], lost_nodes: Collection[str]
) -> dict[str, EngineReading | None]:
    backends = (backend for name in groups for backend in list_group_backends(cluster, name))
    urls = [backend.url for backend in backends if backend.node not in lost_nodes]
    return dict(zip(urls, await asyncio.gather(*(_read_server(http, url) for url in urls)), strict=True))


async def _read_server(http: aiohttp.ClientSession, url: str) -> EngineReading | None:
    """None if the server may only be busy. One that does not run transfers nothing."""
    try:
        [reading] = await read_engines(http, url, (), READ_TIMEOUT_S)
    except aiohttp.ClientConnectorError as e:
        return EngineReading() if isinstance(e.os_error, ConnectionRefusedError) else None
    except READ_ERRORS:
        return None
    return reading

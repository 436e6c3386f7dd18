"""The cache counters on vLLM's metrics page, and how the progress check records them."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web
from prometheus_client import CollectorRegistry

from tests.programs.checks.conftest import Clock, Serve, create_context
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.fake_vllm.metrics_page import EngineMetrics, MetricsPage
from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.vllm.checks.engine_progress import EngineProgressCheck
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client import cache_counters
from yrnode.programs.vllm.client.cache_counters import parse_cache_counters


def create_engine(rank: int, created: float = 1.5, **stats: float) -> EngineMetrics:
    engine = EngineMetrics(rank)
    engine.created, engine.stats = created, stats
    return engine


def render_page(*engines: EngineMetrics) -> bytes:
    return MetricsPage("m", list(engines)).render(True, CollectorRegistry()).encode()


A = create_engine(0, local_queries=100, local_hits=40, external_queries=60, external_hits=20)
B = create_engine(1, local_queries=10, local_hits=1, external_queries=9, external_hits=0)


def test_counters_are_read_for_all_engines_together_or_for_each() -> None:
    (total,) = parse_cache_counters(render_page(A, B))
    assert total is not None
    assert total[1] == CacheCounts(110, 41, 69, 20)
    a, b, missing = parse_cache_counters(render_page(A, B), (0, 1, 2))
    assert a is not None
    assert b is not None
    assert (a[1], b[1], missing) == (CacheCounts(100, 40, 60, 20), CacheCounts(10, 1, 9, 0), None)


def test_the_start_of_the_counters_changes_with_the_process_and_with_their_creation() -> None:
    old, new = b"process_start_time_seconds 1", b"process_start_time_seconds 2"
    pages = {
        "first": render_page(A),
        "same": render_page(create_engine(0, local_queries=101)),
        "created later": render_page(create_engine(0, created=2.5, **A.stats)),
        "other process": render_page(A).replace(old, new),
    }
    starts = {}
    for name, page in pages.items():
        (counters,) = parse_cache_counters(page)
        assert counters is not None
        starts[name] = counters[0]
    assert starts["first"] == starts["same"]
    assert len(set(starts.values())) == 3


def test_a_page_without_counters_has_none() -> None:
    assert parse_cache_counters(b"") == [None]
    assert parse_cache_counters(b"<html>\nvllm:num_requests_running 1\n", (0, 1)) == [None, None]
    with pytest.raises(ValueError, match="float"):
        parse_cache_counters(b"vllm:prefix_cache_hits_total{} many\n")


@dataclass
class Server:
    """`reads`: how often its metrics were read."""

    url: str = ""
    load: int = 0
    engines: list[EngineMetrics] = field(default_factory=list)
    reads: int = 0
    broken: bool = False

    async def get_load(self, _: web.Request) -> web.Response:
        return web.json_response({"server_load": self.load})

    async def get_metrics(self, _: web.Request) -> web.Response:
        self.reads += 1
        return web.Response(status=500) if self.broken else web.Response(body=render_page(*self.engines))


@pytest_asyncio.fixture
async def server(serve: Serve) -> Server:
    server = Server()
    server.url = await serve(web.get("/load", server.get_load), web.get("/metrics", server.get_metrics))
    return server


class ProgressCheck:
    def __init__(self, http: aiohttp.ClientSession, server: Server, **params: object) -> None:
        self.clock = Clock()
        self.context = create_context(http, clock=self.clock)
        params |= {"url": server.url, "load": True, "group": "serve", "stall_timeout_s": 180.0}
        self.check = EngineProgressCheck(
            CheckSpec("progress", period_s=2.0, timeout_s=5.0, params=params), self.context
        )

    async def probe(self, after_s: float = 2.0, instance: str = "i1") -> CheckStatus:
        self.clock.now += after_s
        return (await self.check.probe(CheckSubject("rank/serve/0", instance, 1))).status

    def get_counts(self, rank: str = "rank/serve/0") -> CacheCounts:
        latest = self.context.get_shared(RankContext).cache_history.ranks[rank].latest
        assert latest is not None
        return latest.counts


async def test_the_counters_of_an_idle_rank_are_read_less_often(http: aiohttp.ClientSession, server: Server) -> None:
    check = ProgressCheck(http, server)
    server.engines = [A]
    assert await check.probe() is CheckStatus.OK
    assert (server.reads, check.get_counts()) == (1, CacheCounts(100, 40, 60, 20))
    for _ in range(4):
        await check.probe()
    assert server.reads == 1
    await check.probe()
    assert server.reads == 2, "after 10 s, for requests that came and went between two probes"
    server.load = 1
    for _ in range(3):
        await check.probe()
    assert server.reads == 5, "once for each probe of a busy rank"
    server.load, server.engines = 0, [create_engine(0, local_queries=200, local_hits=40)]
    await check.probe()
    assert (server.reads, check.get_counts().local_queries) == (6, 200), "once after its last request"
    await check.probe()
    assert server.reads == 6


async def test_an_idle_rank_without_metrics_is_unknown(http: aiohttp.ClientSession, server: Server) -> None:
    check = ProgressCheck(http, server)
    server.broken = True
    assert await check.probe() is CheckStatus.UNKNOWN
    assert not check.context.get_shared(RankContext).cache_history.ranks


@pytest.mark.parametrize("load", [0, 1])
async def test_an_error_in_the_cache_counters_does_not_change_the_result(
    http: aiohttp.ClientSession, server: Server, monkeypatch: pytest.MonkeyPatch, load: int
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("unexpected page")

    monkeypatch.setattr(cache_counters, "parse_cache_counters", fail)
    check = ProgressCheck(http, server)
    server.load, server.engines = load, [A]
    assert await check.probe() is CheckStatus.OK


async def test_outdated_gauges_do_not_make_an_idle_rank_busy(http: aiohttp.ClientSession, server: Server) -> None:
    check = ProgressCheck(http, server, ranks=(0, 1))
    server.engines = [create_engine(0, running=1, local_queries=5), create_engine(1, local_queries=7)]
    for _ in range(3):
        assert await check.probe(11.0) is CheckStatus.OK
    assert not check.check.get_engine_activity(CheckSubject("rank/serve/0", "i1", 1), 0).client_requests
    assert [check.get_counts(f"rank/serve/{n}").local_queries for n in (0, 1)] == [5, 7]


async def test_a_new_instance_has_a_new_history(http: aiohttp.ClientSession, server: Server) -> None:
    check = ProgressCheck(http, server)
    server.engines = [A]
    await check.probe()
    await check.probe(11.0)
    history = check.context.get_shared(RankContext).cache_history.ranks["rank/serve/0"]
    assert history.count_window(60.0, time.monotonic()) is not None
    await check.probe(11.0, "i2")
    assert history.count_window(60.0, time.monotonic()) is None

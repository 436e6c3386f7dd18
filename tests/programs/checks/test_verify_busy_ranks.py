"""`verify` sends no long prompt to a rank that has no room for it, and does not fail for that."""

import pytest
from aiohttp import web

from tests.programs.checks.cached_ranks import PROMPT_WORDS, CachedRanks
from tests.programs.checks.test_checks_functional import list_results, verify
from yrnode.cli.verify import format_text
from yrnode.programs.vllm.client import cache_verification

RUNNING = 'vllm:num_requests_running{engine="0"} 4\n'
WAITING = RUNNING + 'vllm:num_requests_waiting{engine="0"} 2\n'
FULL = RUNNING + 'vllm:kv_cache_usage_perc{engine="0"} 0.99\n'
SMALL = FULL.replace("0.99", "0.5") + 'vllm:cache_config_info{block_size="128",num_gpu_blocks="4"} 1\n'
QUEUED = WAITING + 'vllm:num_requests_waiting_by_reason{engine="0",reason="capacity"} 2\n'
STUCK = WAITING + 'vllm:num_requests_waiting_by_reason{engine="0",reason="deferred"} 2\n'


class BusyRanks(CachedRanks):
    """The rank `busy` reports `gauges` once it has got `after` long prompts."""

    def __init__(self, busy, gauges, after=0, **options):
        super().__init__(**options)
        self.busy, self.gauges, self.after = busy, gauges, after

    def count_long_prompts(self):
        return sum(rank == self.busy and len(prompt.split()) > 2 for rank, prompt in self.requests)

    async def get_metrics(self, request):
        page = (await super().get_metrics(request)).text
        is_busy = request.match_info["rank"] == self.busy and self.count_long_prompts() >= self.after
        return web.Response(text=page + self.gauges * is_busy)


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    monkeypatch.setattr(cache_verification, "STORE_DELAYS_S", (0.0, 0.0, 0.0))


@pytest.mark.parametrize("gauges", [FULL, QUEUED, SMALL], ids=["full", "queued", "small"])
@pytest.mark.parametrize(("busy", "tested"), [("a", "c"), ("b", "c"), ("c", "ab")])
async def test_a_busy_rank_gets_no_long_prompt(serve, gauges, busy, tested):
    ranks = BusyRanks(busy, gauges)
    ranks.url = await serve(*ranks.routes)
    report = await verify(ranks, *"abc")
    assert (ranks.count_long_prompts(), report.passed) == (0, True)
    skipped = f"not tested, because {busy} is busy"
    assert list_results(report) == ["ok" if name in tested else skipped for name in "abc"]


@pytest.mark.parametrize("after", range(1, 5))
@pytest.mark.parametrize("busy", "ab")
async def test_a_rank_that_fills_up_during_the_test_gets_no_further_one(serve, busy, after):
    ranks = BusyRanks(busy, FULL, after, block=20 * PROMPT_WORDS)
    ranks.url = await serve(*ranks.routes)
    report = await verify(ranks, *"ab")
    assert (ranks.count_long_prompts(), report.passed, report.is_cache_tested) == (after, True, False)


async def test_requests_that_are_stuck_beside_free_blocks_prevent_no_test(serve):
    ranks = BusyRanks("a", STUCK)
    ranks.url = await serve(*ranks.routes)
    assert list_results(await verify(ranks, *"ab")) == ["ok", "ok"]


async def test_the_reason_is_shown_also_without_an_external_cache(serve):
    ranks = BusyRanks("a", FULL)
    ranks.url = await serve(*ranks.routes)
    lines = [line for line in format_text(await verify(ranks, "a", external=False)) if "long prompt" in line]
    reason = "the engine's KV cache is nearly full"
    assert lines == [f"a: a long prompt was not sent, because {reason}; repeat this at a lower load"]

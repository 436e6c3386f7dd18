"""Which rank gets which long prompt, and what a missing answer means."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

import aiohttp
import pytest

from tests.programs.checks.cached_ranks import PROMPT_WORDS, CachedRanks
from tests.programs.checks.conftest import Clock, create_context
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.cache_retrieval import MAX_PERIOD_FACTOR, CacheRetrievalCheck
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client import cache_counters
from yrnode.programs.vllm.client.own_requests import Turn

OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN
PERIOD_S, TIMEOUT_S = 30.0, 0.15


@dataclass
class Checks:
    ranks: CachedRanks
    context: CheckContext
    clock: Clock

    def create(self, name: str, instance: str = "i1") -> RankCheck:
        params = {"url": f"{self.ranks.url}/{name}", "model": "m", "key": "", "group": "serve"}
        params |= {"idle_s": PERIOD_S, "answer_s": TIMEOUT_S}
        check = CacheRetrievalCheck(CheckSpec("cache", period_s=1.0, timeout_s=60.0, params=params), self.context)
        return RankCheck(self, CheckSubject(name, instance, 1), check)

    async def start(self, name: str, instance: str = "i1") -> RankCheck:
        """The check of a rank after its first probe, which must pass."""
        check = self.create(name, instance)
        assert (await check.probe()).status is OK
        return check


@dataclass
class RankCheck:
    checks: Checks
    subject: CheckSubject
    check: CacheRetrievalCheck

    @property
    def activity(self) -> EngineActivity:
        return self.checks.context.get_shared(RankContext).get_activity(self.subject.component, self.subject.instance)

    async def probe(self, after_s: float = PERIOD_S) -> CheckResult:
        self.checks.clock.now += after_s
        return await self.check.probe(self.subject)


@pytest.fixture
def checks(http: aiohttp.ClientSession, ranks: CachedRanks, monkeypatch: pytest.MonkeyPatch) -> Checks:
    monkeypatch.setattr(cache_counters, "COUNT_DELAYS_S", (0.0,))
    clock = Clock()
    return Checks(ranks, create_context(http, clock=clock), clock)


async def test_a_rank_that_is_alone_gets_the_same_long_prompt_twice_at_its_start(checks: Checks) -> None:
    await checks.start("a")
    (_, first), (_, second) = checks.ranks.requests
    assert first == second
    assert len(first.split()) == PROMPT_WORDS


async def test_each_rank_gets_prompts_that_another_has_stored(checks: Checks) -> None:
    a, b = await checks.start("a"), await checks.start("b")
    assert checks.ranks.hits == {"b": PROMPT_WORDS}
    for n in range(2, 6):
        results = [await rank.probe() for rank in (a, b)]
        assert [r.status for r in results] == [OK, OK]
        assert checks.ranks.hits["b"] >= n // 2 * PROMPT_WORDS
    assert checks.ranks.hits["a"] >= 2 * PROMPT_WORDS, "both ranks, not always the same one"
    assert len(a.check._group.newest) == 2


async def test_a_new_instance_stores_a_prompt_before_it_gets_an_old_one(checks: Checks) -> None:
    await checks.start("a")
    checks.ranks.local_caches.clear()
    await checks.start("a", "i2")
    assert checks.ranks.hits == {}
    result = await checks.create("b").probe()
    assert f" {PROMPT_WORDS} tokens from the external cache" in result.detail
    assert result.shown_status is OK


async def test_a_rank_gets_long_prompts_periodically(checks: Checks) -> None:
    a = await checks.start("a")
    for _ in range(5):
        assert (await a.probe(5.0)).status is OK
    assert len(checks.ranks.requests) == 2
    await a.probe(5.0)
    assert len(checks.ranks.requests) == 3


@pytest.mark.parametrize("values", [{"missed_canaries": 1}, {"process_stopped": True}])
async def test_a_rank_that_may_hang_gets_no_long_prompt(checks: Checks, values: dict[str, int]) -> None:
    a = await checks.start("a")
    for name, value in values.items():
        setattr(a.activity, name, value)
    assert (await a.probe()).status is OK
    assert len(checks.ranks.requests) == 2


async def test_a_rank_gets_no_long_prompt_while_another_gets_a_canary(checks: Checks) -> None:
    a = await checks.start("a")
    async with checks.create("b").activity.tests.take_turn(Turn.ROUTINE):
        assert (await a.probe()).status is OK
    assert len(checks.ranks.requests) == 2


async def test_a_rank_with_a_dead_link_fails_and_gets_prompts_less_often(checks: Checks) -> None:
    a, b = await checks.start("a"), await checks.start("b")
    checks.ranks.dead_links.add("b")
    for _ in range(3):
        assert (await a.probe()).status is OK
        lost = await b.probe()
    assert (lost.status, b.activity.missed_canaries, b.activity.tests.ledger.in_flight) == (FAIL, 0, 0)
    assert "external cache hits" in lost.detail
    assert " UTC" in lost.detail
    assert lost.measurements["lost"] >= 1
    sent_at = []
    for _ in range(100):
        before = len(checks.ranks.requests)
        await b.probe(PERIOD_S)
        if len(checks.ranks.requests) > before:
            sent_at.append(checks.clock.now)
        await a.probe(0.0)
        if len(sent_at) == 6:
            break
    assert max(y - x for x, y in itertools.pairwise(sent_at)) == MAX_PERIOD_FACTOR * PERIOD_S
    checks.ranks.dead_links.clear()
    for _ in range(MAX_PERIOD_FACTOR):
        result = await b.probe()
    assert (result.status, b.activity.lost_retrievals) == (OK, 0)


async def test_a_rank_without_room_starts_untested_and_is_tested_later(checks: Checks) -> None:
    checks.ranks.has_counters = False
    a = checks.create("a")
    a.activity.client_requests = 9
    result = await a.probe()
    assert (result.status, result.passes_gate, checks.ranks.requests) == (UNKNOWN, True, [])
    a.activity.client_requests = 0
    assert ((await a.probe()).status, checks.ranks.lengths) == (OK, [PROMPT_WORDS])


@pytest.mark.parametrize(("stuck_s", "status"), [(60, FAIL), (0, UNKNOWN)])
async def test_without_room_lost_prompts_count_only_while_requests_are_stuck(checks: Checks, stuck_s, status) -> None:
    a, b = await checks.start("a"), await checks.start("b")
    checks.ranks.dead_links.add("b")
    for rank in (a, b) * 3:
        await rank.probe()
    checks.ranks.has_counters, checks.ranks.requests = False, []
    b.activity.client_requests, b.activity.overtaken.waited_s = 9, stuck_s
    assert ((await b.probe(MAX_PERIOD_FACTOR * PERIOD_S)).status, checks.ranks.requests) == (status, [])


async def test_a_slow_cache_is_not_a_dead_link(checks: Checks) -> None:
    a, b = await checks.start("a"), await checks.start("b")
    checks.ranks.dead_links.add("b")
    checks.ranks.slow_s = 1.6 * TIMEOUT_S
    most = 0
    for _ in range(8):
        await a.probe()
        await b.probe()
        most = max(most, b.activity.lost_retrievals)
    assert most == 1, "the next timeout is longer"


async def test_a_prompt_behind_a_long_load_is_not_lost(checks: Checks) -> None:
    a, b = await checks.start("a"), await checks.start("b")
    checks.ranks.dead_links.add("b")
    results = []
    for _ in range(4):
        await a.probe()
        b.activity.record_background_load(checks.clock.now + PERIOD_S)
        results.append(await b.probe())
    assert any(result.status is UNKNOWN and "behind a load" in result.detail for result in results)
    assert not any("lost" in result.measurements for result in results)


async def test_a_hung_engine_is_not_a_dead_link(checks: Checks) -> None:
    a, b = await checks.start("a"), await checks.start("b")
    await a.probe()
    checks.ranks.hung.add("b")
    result = await b.probe()
    assert (result.status, b.activity.lost_retrievals) == (UNKNOWN, 0)


async def test_a_model_that_rejects_long_prompts_gets_shorter_ones(checks: Checks) -> None:
    checks.ranks.max_words = 100
    await checks.start("a")
    assert [len(prompt.split()) for _, prompt in checks.ranks.requests] == [320, 160, 80, 80]


@pytest.mark.parametrize("status", [400, 401, 404])
async def test_a_server_that_rejects_the_prompt_works(checks: Checks, status: int) -> None:
    checks.ranks.status = status
    result = await checks.create("a").probe()
    assert (result.status, result.passes_gate) == (UNKNOWN, True)


async def test_an_http_error_is_a_failure_but_not_a_lost_prompt(checks: Checks) -> None:
    a = await checks.start("a")
    checks.ranks.status = 500
    result = await a.probe()
    assert (result.status, result.measurements) == (FAIL, {})


async def run_periods(ranks, count):
    """Return the last results. None may be a failure."""
    for _ in range(count):
        results = [await rank.probe(PERIOD_S / len(ranks)) for rank in (*ranks, *ranks)]
        assert [result.status for result in results] == [OK] * len(results)
    return results


async def test_a_rank_that_is_alone_is_not_tested_and_gets_no_longer_prompt(checks):
    (result, _) = await run_periods([await checks.start("a")], 5)
    assert result.detail == "not tested, because no other rank of the group on this node has stored a prompt"
    assert result.shown_status is UNKNOWN
    assert set(checks.ranks.lengths) == {PROMPT_WORDS}


async def test_large_blocks_get_longer_prompts_less_often_and_never_at_a_start(checks):
    checks.ranks.block = 2048
    ranks = [await checks.start("a"), await checks.start("b")]
    assert set(checks.ranks.lengths) == {PROMPT_WORDS}
    results = await run_periods(ranks, 15)
    assert all(" 2560 tokens from the external cache" in result.detail for result in results)
    checks.ranks.requests.clear()
    await run_periods(ranks, 16)
    assert set(checks.ranks.lengths) == {2560}
    assert sum(checks.ranks.lengths) <= 2 * 32 * 2 * PROMPT_WORDS, "two first prompts for each rank and period"
    checks.ranks.requests.clear()
    await checks.start("a", "i2")
    assert set(checks.ranks.lengths) == {PROMPT_WORDS}


async def test_a_dead_link_is_noticed_with_large_blocks(checks):
    checks.ranks.block, checks.ranks.dead_links = 2048, {"b"}
    a, b = await checks.start("a"), await checks.start("b")
    for _ in range(40):
        await a.probe()
        if (result := await b.probe()).measurements.get("lost") == 2:
            break
    assert (result.status, result.measurements) == (FAIL, {"lost": 2})


async def test_misses_during_an_outage_leave_no_longer_prompt(checks):
    checks.ranks.islands = {"a": "1"}
    ranks = [await checks.start("a"), await checks.start("b")]
    await run_periods(ranks, 4)
    assert max(checks.ranks.lengths) > 2 * PROMPT_WORDS
    checks.ranks.islands = {}
    await run_periods(ranks, 15)
    checks.ranks.islands = {"a": "2"}
    checks.ranks.requests.clear()
    assert "not tested, because the prompt had no hit" in (await run_periods(ranks, 5))[0].detail
    assert set(checks.ranks.lengths) == {PROMPT_WORDS}


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"max_words": 2000}, "no prompt that the model accepts had a hit"),
        ({"block": 10**6}, "no prompt of up to 34000 tokens had a hit"),
        ({"slow_words": 1000}, "a prompt of 1280 words took too long"),
        ({"fatal_words": 1000}, "a prompt of 1280 words got no response"),
        ({"has_counters": False}, "the rank's metrics count no lookups"),
        ({"clients": CacheCounts(9, 0, 9, 5)}, "other requests have raised the same counter"),
    ],
)
async def test_without_a_hit_it_is_not_tested_and_returns_to_short_prompts(checks, values, reason):
    vars(checks.ranks).update({"block": 2048} | values)
    ranks = [await checks.start("a"), await checks.start("b")]
    await run_periods(ranks, 30)
    checks.ranks.requests.clear()
    assert all(f"not tested, because {reason}" in result.detail for result in await run_periods(ranks, 2))
    assert set(checks.ranks.lengths) == {PROMPT_WORDS}


async def test_a_prompt_that_may_have_ended_the_engine_is_not_sent_to_the_next_one(checks):
    checks.ranks.block, checks.ranks.fatal_words = 2048, 1000
    for instance in ("i1", "i2"):
        await run_periods([await checks.start("a", instance), await checks.start("b", instance)], 10)
    assert checks.ranks.lengths.count(1280) == 1

"""`verify`: every rank gets a completion and a long prompt that another has stored, and the router gets a chat."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import web

from tests.programs.checks.cached_ranks import PROMPT_WORDS, CachedRanks
from tests.programs.checks.conftest import COMPLETION, Serve, Server
from tests.support.etcd import free_port
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.model.check_result import CheckStatus
from yrnode.programs.vllm.client import cache_counters, cache_verification, verification
from yrnode.programs.vllm.client.cache_verification import TIMED_OUT, PromptResult
from yrnode.programs.vllm.client.completion import ModelServer, evaluate_completion
from yrnode.programs.vllm.client.verification import (
    NOT_CONFIGURED,
    BlockSharing,
    RankReport,
    RankToVerify,
    VerificationReport,
    verify_ranks,
)

BUSY = CacheCounts(90_000, 20_000, 70_000, 5000)


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache_verification, "LONG_PROMPT_TIMEOUT_S", 0.3)
    monkeypatch.setattr(cache_verification, "STORE_DELAYS_S", (0.0, 0.0, 0.0))
    monkeypatch.setattr(cache_counters, "COUNT_DELAYS_S", (0.0,))


async def verify(
    ranks: CachedRanks, *names: str, external: bool = True, **sharing: BlockSharing
) -> VerificationReport:
    """A rank is in the group `serve`, or in that of its first letter if `sharing` has it."""
    groups = {name: name[0] if name[0] in sharing else "serve" for name in names}
    targets = [RankToVerify(n, groups[n], ModelServer(f"{ranks.url}/{n}", "m", ""), external) for n in names]
    return await verify_ranks(targets, sharing=sharing)


def list_results(report: VerificationReport) -> list[str]:
    return [rank.external_cache for rank in report.ranks]


def find_failed(report: VerificationReport) -> set[str]:
    return {rank.name for rank in report.ranks if not rank.passed}


async def test_every_rank_has_hits_for_a_prompt_that_another_has_stored(ranks: CachedRanks) -> None:
    report = await verify(ranks, "a", "b", "c", "d")
    assert report.passed
    assert {r.name: r.external_hits for r in report.ranks} == dict.fromkeys("abcd", PROMPT_WORDS)


@pytest.mark.parametrize("dead", ["a", "b", "d"])
async def test_one_rank_of_four_with_a_dead_link_to_the_cache_fails(ranks: CachedRanks, dead: str) -> None:
    ranks.dead_links.add(dead)
    report = await verify(ranks, "a", "b", "c", "d")
    assert not report.passed
    assert find_failed(report) == {dead}
    assert "external cache hits" in next(r.completion for r in report.ranks if r.name == dead)


async def test_all_ranks_with_a_dead_link_fail(ranks: CachedRanks) -> None:
    ranks.dead_links |= {"a", "b"}
    report = await verify(ranks, "a", "b")
    assert find_failed(report) == {"a", "b"}
    assert all("external cache hits" in r.completion for r in report.ranks)


async def test_a_single_rank_and_ranks_without_an_external_cache_need_no_hits(ranks: CachedRanks) -> None:
    assert (await verify(ranks, "a")).passed
    report = await verify(ranks, "b", "c", external=False)
    assert (report.passed, report.external_hits) == (True, NOT_CONFIGURED)


async def test_a_model_that_rejects_long_prompts_gets_shorter_ones(ranks: CachedRanks) -> None:
    ranks.max_words = 100
    report = await verify(ranks, "a", "b")
    assert report.passed
    assert report.external_hits == 160


@pytest.mark.parametrize(
    ("block", "max_words", "longest"), [(2048, 10**5, 2560), (32768, 10**5, 34000), (4096, 5000, 4480)]
)
@pytest.mark.parametrize("has_prefix_caching", [True, False])
async def test_the_prompt_grows_until_every_rank_has_a_hit(ranks, block, max_words, longest, has_prefix_caching):
    ranks.block, ranks.max_words, ranks.has_prefix_caching = block, max_words, has_prefix_caching
    report = await verify(ranks, "a", "b", "c")
    assert (report.passed, report.is_cache_tested, list_results(report)) == (True, True, ["ok"] * 3)
    assert ranks.hits == dict.fromkeys("abc", longest)
    assert [len(prompt.split()) for rank, prompt in ranks.requests if rank == "c"][1:] == [PROMPT_WORDS, longest]


@pytest.mark.parametrize(("block", "misses"), [(2048, 0), (1000, 70_000)])
async def test_a_dead_link_fails_with_large_blocks_too(ranks, block, misses):
    ranks.block, ranks.dead_links, ranks.clients = block, {"b"}, CacheCounts(misses, 0, misses, 0)
    assert find_failed(await verify(ranks, "a", "b")) == {"b"}


@pytest.mark.parametrize(
    "values",
    [
        {},
        {"block": 2048},
        {"has_prefix_caching": False},
        {"has_prefix_caching": False, "max_words": 8192},
        {"max_words": 1000},
        {"clients": replace(BUSY, external_hits=0)},
        {"clients": replace(BUSY, external_hits=0), "max_words": 4096},
        {"clients": CacheCounts(70_000, 0, 70_000, 0), "slow_words": 2000},
    ],
)
async def test_ranks_that_do_not_find_the_prompts_of_others_fail(ranks, values):
    vars(ranks).update(values, islands={"a": "1", "b": "2", "c": "3"})
    report = await verify(ranks, "a", "b", "c")
    assert (report.passed, report.is_cache_tested, [r.has_missed for r in report.ranks]) == (False, True, [True] * 3)


async def test_ranks_from_before_an_upgrade_are_only_compared_with_each_other(ranks):
    ranks.islands = {"c": "new", "d": "new"}
    servers = {name: ModelServer(f"{ranks.url}/{name}", "m", "") for name in "abcd"}
    targets = [RankToVerify(name, "serve", servers[name], True, has_own_keys=name in "cd") for name in servers]
    report = await verify_ranks(targets)
    assert (report.passed, list_results(report)) == (True, ["ok"] * 4)


async def test_one_rank_without_hits_fails_although_others_have_some(ranks):
    ranks.islands = {"c": "1"}
    report = await verify(ranks, "a", "b", "c")
    assert (report.passed, list_results(report)) == (False, ["ok", "ok", "no hit for a prompt that a has stored"])


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"block": 2048, "max_words": 2000}, "no prompt that the model accepts had a hit"),
        ({"block": 10**6}, "no prompt of up to 34000 tokens had a hit"),
        ({"block": 2048, "slow_words": 1000}, "a prompt of 1280 words took too long, and shorter ones had no hit"),
        (
            {"block": 2048, "max_words": 2000, "has_prefix_caching": False},
            "no prompt that the model accepts had a hit",
        ),
        (
            {"block": 2048, "fatal_words": 1000, "fatal_status": 503},
            "a prompt of 1280 words took too long, and shorter ones had no hit",
        ),
        ({"has_counters": False}, "the rank's metrics count no lookups in the cache"),
        ({"block": 10**6, "clients": CacheCounts(9, 0, 9, 5)}, "other requests have raised the same counter of hits"),
    ],
)
async def test_what_cannot_be_measured_is_not_tested(ranks, values, reason):
    vars(ranks).update(values)
    report = await verify(ranks, "a", "b", "c")
    assert (report.passed, report.is_cache_tested) == (True, False)
    assert list_results(report) == [f"not tested, because {reason}"] * 3


async def test_a_longer_prompt_stands_out_from_the_misses_of_clients(ranks):
    ranks.clients = CacheCounts(3000, 0, 3000, 2000)
    assert list_results(await verify(ranks, "a", "b")) == ["ok", "ok"]
    assert max(ranks.lengths) == 1280


async def test_busy_ranks_get_only_a_few_short_prompts(ranks):
    ranks.clients = BUSY
    results = list_results(await verify(ranks, "a", "b"))
    assert results == ["not tested, because other requests have raised the same counter of hits"] * 2
    assert max(ranks.lengths) == 1280


@pytest.mark.parametrize("late", [{2}, {2, 3}])
async def test_a_late_prompt_is_no_dead_link_because_clients_have_hits(ranks, monkeypatch, late):
    """`late`: which of the longer prompts of rank b time out. The second one is the load."""
    send, longer = RankToVerify.send_prompt, []

    async def send_late(rank, seed, words, timeout_s):
        result = await send(rank, seed, words, timeout_s)
        if rank.name != "b" or words == PROMPT_WORDS:
            return result
        longer.append(seed)
        return PromptResult(error=TIMED_OUT) if len(longer) in late else result

    monkeypatch.setattr(RankToVerify, "send_prompt", send_late)
    ranks.clients = BUSY
    assert (await verify(ranks, "a", "b")).passed
    assert len(longer) >= max(late)


async def test_replicas_get_the_prompts_of_each_other(ranks):
    same, other = BlockSharing("format"), BlockSharing("another")
    assert list_results(await verify(ranks, "a", "b", a=same, b=same)) == ["ok", "ok"]
    ranks.islands = {"b0": "b", "b1": "b"}
    report = await verify(ranks, "a0", "a1", "b0", "b1", a=same, b=same)
    assert (report.passed, report.is_cache_tested) == (False, True)
    assert list_results(await verify(ranks, "a0", "a1", "b0", "b1", a=same, b=other)) == ["ok"] * 4
    report = await verify(ranks, "a0", "b0", a=same, b=other)
    assert (report.passed, report.is_cache_tested) == (True, False)
    assert "because it needs two working ranks with the same model and block format" in list_results(report)[0]


async def test_a_connector_that_may_share_nothing_is_tested_only_by_a_hit(ranks):
    blocks = BlockSharing("a", "it is unknown")
    assert list_results(await verify(ranks, "a0", "a1", a=blocks)) == ["ok", "ok"]
    ranks.islands = {"a0": "1"}
    report = await verify(ranks, "a0", "a1", a=blocks)
    assert (report.passed, list_results(report)) == (True, ["not tested, because it is unknown"] * 2)


async def test_a_hung_rank_fails_alone(ranks: CachedRanks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verification, "TIMEOUT_S", 0.5)
    ranks.hung.add("b")
    assert find_failed(await verify(ranks, "a", "b", "c")) == {"b"}


def create_chat(content: str | None, reasoning: str | None = None, finish: str | None = "length") -> dict[str, Any]:
    message = {"role": "assistant", "content": content, "reasoning_content": reasoning}
    choice = {"index": 0, "message": message, "finish_reason": finish}
    return {"choices": [choice], "usage": {"completion_tokens": 1}}


def drop_usage(body: dict[str, Any]) -> dict[str, Any]:
    return {k: v for k, v in body.items() if k != "usage"}


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, create_chat("hello"), CheckStatus.OK),
        # Only reasoning, or one token without text. The guides' scripts report both as failures.
        (200, create_chat(None, "Let me"), CheckStatus.OK),
        (200, create_chat("", ""), CheckStatus.OK),
        (200, COMPLETION, CheckStatus.OK),
        (200, create_chat(None, None, "tool_calls"), CheckStatus.OK),
        (200, drop_usage(create_chat(None)), CheckStatus.OK),
        (200, {**create_chat(None), "usage": None}, CheckStatus.OK),
        # A proxy whose decode rank is dead.
        (200, "", CheckStatus.FAIL),
        (200, {}, CheckStatus.FAIL),
        (200, {"choices": []}, CheckStatus.FAIL),
        (200, [], CheckStatus.FAIL),
        (200, drop_usage(create_chat("hello", None, None)), CheckStatus.FAIL),
        (200, create_chat("hello", None, "abort"), CheckStatus.FAIL),
        (200, {**create_chat("hello"), "usage": {"completion_tokens": 0}}, CheckStatus.FAIL),
        (500, {"error": {"message": "EngineDeadError"}}, CheckStatus.FAIL),
        (401, {"error": "Unauthorized"}, CheckStatus.UNKNOWN),
        (404, {"error": {"message": "no such model"}}, CheckStatus.UNKNOWN),
    ],
)
def test_a_completion_through_a_router_may_lack_its_usage(status: int, body: Any, expected: CheckStatus) -> None:
    assert evaluate_completion(status, body, by_router=True).status is expected


@pytest_asyncio.fixture
async def router(serve: Serve) -> SimpleNamespace:
    """`chat`, `completion`: the server behind each of its paths."""
    chat, completion = Server(None), Server(None)
    url = await serve(web.post("/v1/chat/completions", chat.handle), web.post("/v1/completions", completion.handle))
    return SimpleNamespace(url=url, chat=chat, completion=completion)


async def verify_router(router, key: str = "") -> VerificationReport:
    return await verify_ranks([], ModelServer(router.url, "m", key))


async def test_a_chat_whose_content_is_null_passes(router) -> None:
    router.chat.body = create_chat(None, "Let me")
    report = await verify_router(router, "secret")
    assert (report.passed, report.router, report.to_dict()["router"]) == (True, "ok", "ok")
    assert (router.chat.keys, router.completion.keys) == (["Bearer secret"], [])


async def test_of_several_routers_the_one_that_fails_is_named(router) -> None:
    router.chat.body = create_chat(None, "Let me")
    other = f"{router.url}/other"
    report = await verify_ranks([], ModelServer(router.url, "m", ""), ModelServer(other, "m", ""))
    assert not report.passed
    assert report.router.startswith(f"{other}: ")
    assert ";" not in report.router


async def test_a_model_without_a_chat_template_gets_a_completion(router) -> None:
    router.chat.status, router.chat.body = 400, {"error": {"message": "no chat template"}}
    router.completion.body = COMPLETION
    assert (await verify_router(router)).passed


@pytest.mark.parametrize(
    ("answer", "detail"), [((200, None), "HTTP 200"), ((500, None), "HTTP 500"), ((401, {}), "HTTP 401")]
)
async def test_a_router_that_returns_an_error_fails(router, answer: tuple[int, Any], detail: str) -> None:
    for server in (router.chat, router.completion):
        server.status, server.body = answer
    report = await verify_router(router)
    assert not report.passed
    assert detail in report.router


async def test_a_router_that_does_not_respond_fails(router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verification, "TIMEOUT_S", 0.3)
    router.chat.status = router.completion.status = None
    assert not (await verify_router(router)).passed
    router.url = f"http://127.0.0.1:{free_port()}"
    assert (await verify_router(router)).router == "Connection refused"


def test_the_hit_rates_of_all_ranks_are_weighted_by_their_tokens() -> None:
    ranks = (
        RankReport("a", "ok", "ok", uses_external_cache=True, counts=CacheCounts(1000, 0, 1000, 500)),
        RankReport("b", "ok", "ok", uses_external_cache=True, counts=CacheCounts(3000, 3000, 0, 0)),
    )
    report = VerificationReport(ranks).to_dict()
    assert report["hit_rates"] == {"local": 0.75, "external": 0.5, "effective": 0.875}
    assert report["ranks"]["a"]["hit_rates"] == {"local": 0.0, "external": 0.5, "effective": 0.5}
    assert report["ranks"]["b"]["hit_rates"]["external"] is None
    assert (report["external_cache_hits"], report["good"], report["router"]) == (500, True, NOT_CONFIGURED)

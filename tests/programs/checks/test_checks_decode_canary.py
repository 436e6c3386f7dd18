"""A decode rank is tested through a prefill rank, and never gets an ordinary prompt."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import web

from tests.programs.checks.conftest import RANK, Clock, Server, create_answer, create_context
from tests.support.etcd import free_port
from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.health_checks import create_check
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client import completion, verification
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.verification import RankToVerify

OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN
PLACE = {
    "do_remote_prefill": True,
    "remote_block_ids": [[0]],
    "remote_engine_id": "e",
    "remote_host": "127.0.0.1",
    "remote_port": 30000,
    "key_of_a_later_release": {"a": 1},
}
ANSWER_S = 0.5


class Pair:
    """Two prefill ranks and a decode rank with its canary. `ready`: the prefill ranks that may be used."""

    def __init__(self, http, prefill: list[Server], decode: Server) -> None:
        self.prefill, self.decode, self.clock = prefill, decode, Clock()
        self.ready = [ModelServer(server.url, "prefill-model", "") for server in prefill]
        self.context = create_context(http, clock=self.clock, list_prefill_servers=lambda _: self.ready)
        self.activity = self.context.get_shared(RankContext).get_activity(RANK.component, RANK.instance)
        self.params = {"url": decode.url, "model": "m", "key": "k", "group": "d", "is_decode": True}
        self.params |= {"idle_s": 30.0, "answer_s": ANSWER_S}
        self.check = create_check(
            "rank", CheckSpec("canary", period_s=1.0, timeout_s=90.0, params=self.params), self.context
        )

    async def probe(self, after_s: float = 30.0):
        self.clock.now += after_s
        return await self.check.probe(RANK)

    def create_target(self) -> RankToVerify:
        return RankToVerify("rank/d/0", "d", completion.create_server(self.params), True, tuple(self.ready))


@pytest_asyncio.fixture
async def pair(http, serve) -> Pair:
    async def report_health(_: web.Request) -> web.Response:
        return web.Response()

    servers = [Server(create_answer(place)) for place in (PLACE, PLACE, None)]
    for each in servers:
        each.url = await serve(web.post("/v1/completions", each.handle), web.get("/health", report_health))
    return Pair(http, servers[:2], servers[2])


async def test_decode_gets_the_prompt_of_prefill_with_its_place_unchanged(pair: Pair) -> None:
    assert [(await pair.probe()).status for _ in range(2)] == [OK, OK]
    first_legs = [request for server in pair.prefill for request in server.requests]
    assert [len(server.requests) for server in pair.prefill] == [1, 1], "the prefill ranks take turns"
    assert {request["prompt"] for request in first_legs} == {request["prompt"] for request in pair.decode.requests}
    for request in first_legs:
        assert (request["model"], request["max_tokens"], request["min_tokens"]) == ("prefill-model", 1, 1)
        assert request["kv_transfer_params"] == {"do_remote_decode": True, "do_remote_prefill": False}
    assert [request["kv_transfer_params"] for request in pair.decode.requests] == [PLACE, PLACE]
    assert pair.prefill[0].keys == pair.decode.keys[:1] == ["Bearer k"]


async def test_a_prefill_rank_of_this_node_counts_its_part_as_a_test(pair: Pair) -> None:
    ranks = pair.context.get_shared(RankContext)
    owner = ranks.owners[pair.prefill[0].url] = ranks.get_activity("rank/p/0", "i2").tests
    pair.ready = ranks.attach_owners(pair.ready)
    for _ in pair.prefill:
        await pair.probe()
    assert (owner.ledger.most_at_server, pair.activity.tests.ledger.most_at_server) == (1, 2)


INCOMPLETE = [
    None,
    "text",
    {"do_remote_prefill": True},
    *({**PLACE, "remote_block_ids": ids} for ids in (None, [], [[]], [[], []], "1")),
    *({**PLACE, key: None} for key in ("do_remote_prefill", "remote_engine_id", "remote_host", "remote_port")),
]


@pytest.mark.parametrize("place", INCOMPLETE, ids=str)
async def test_an_incomplete_place_is_never_sent(pair: Pair, place: Any) -> None:
    for server in pair.prefill:
        server.body = create_answer(place)
    result = await pair.probe()
    assert (result.status, result.passes_gate, pair.decode.requests) == (UNKNOWN, True, [])


@pytest.mark.parametrize("fault", ["none ready", "refused", 401, 404, 500, None])
async def test_without_a_working_prefill_rank_decode_starts_untested(pair: Pair, fault: Any) -> None:
    pair.ready = {"none ready": [], "refused": [ModelServer(f"http://127.0.0.1:{free_port()}", "m", "")]}.get(
        fault, pair.ready
    )
    for server in pair.prefill:
        server.statuses = [] if isinstance(fault, str) else [fault]
    result = await pair.probe()
    assert (result.status, result.passes_gate, pair.decode.requests) == (UNKNOWN, True, [])
    assert result.detail.startswith("not tested, because ")
    assert "missed" not in result.measurements


async def test_one_failed_transfer_is_repeated_through_another_prefill_rank(pair: Pair) -> None:
    pair.decode.statuses = [500]
    assert (await pair.probe()).status is OK
    assert [len(server.requests) for server in pair.prefill] == [1, 1]
    assert len({request["prompt"] for request in pair.decode.requests}) == 2, "blocks are never fetched twice"


async def test_a_failing_decode_rank_gets_ever_fewer_canaries(pair: Pair) -> None:
    pair.decode.statuses = [500] * 1000
    results = [await pair.probe(0.2) for _ in range(600)]
    assert {result.status for result in results} == {FAIL}
    assert "KV transfer from http://" in results[-1].detail
    assert 10 <= len(pair.decode.requests) <= 20, "in two minutes of a start"


async def test_canaries_that_decode_does_not_answer_are_missed_until_prefill_is_down(pair: Pair) -> None:
    await pair.probe()
    pair.decode.statuses = [None, None]
    assert [(await pair.probe()).measurements["missed"] for _ in range(2)] == [1, 2]
    pair.ready = []
    assert (await pair.probe()).status is UNKNOWN
    assert pair.activity.missed_canaries == 0


@pytest.mark.parametrize(("in_flight", "missed"), [(0, None), (3, 1)])
async def test_a_full_prefill_rank_does_not_hide_a_stall(pair: Pair, in_flight: int, missed: int | None) -> None:
    await pair.probe()
    pair.activity.record_demand(in_flight, in_flight, pair.clock.now)
    for server in pair.prefill:
        server.statuses = [None]
    assert (await pair.probe()).measurements.get("missed") == missed


async def test_a_slow_prefill_rank_does_not_add_misses_to_an_idle_decode_rank(pair: Pair) -> None:
    await pair.probe()
    pair.decode.statuses = [None]
    assert (await pair.probe()).measurements["missed"] == 1
    for server in pair.prefill:
        server.statuses = [None]
    assert ((await pair.probe()).status, pair.activity.missed_canaries) == (UNKNOWN, 0)


async def test_no_caller_can_send_an_ordinary_prompt(pair: Pair, http) -> None:
    with pytest.raises(ValueError, match="decode rank"):
        await completion.request_token(http, pair.create_target().server, completion.create_short_prompt())
    assert pair.decode.requests == []


async def test_verify_sends_only_the_handshake(pair: Pair) -> None:
    targets = [pair.create_target(), replace(pair.create_target(), name="rank/d/1")]
    assert (await verification.verify_ranks(targets)).passed
    assert [request["kv_transfer_params"] for request in pair.decode.requests] == [PLACE, PLACE]


async def test_verify_names_the_prefill_rank_that_fails(pair: Pair) -> None:
    for server in pair.prefill:
        server.statuses = [500]
    report = await verification.verify_ranks([pair.create_target()])
    assert (report.passed, pair.decode.requests) == (False, [])
    assert report.ranks[0].completion.startswith("not tested, because prefill rank http://")


async def test_verify_passes_a_decode_rank_that_has_no_handshake(pair: Pair) -> None:
    report = await verification.verify_ranks([replace(pair.create_target(), prefill_servers=())])
    assert (report.passed, report.ranks[0].completion, pair.decode.requests) == (True, verification.UNTESTABLE, [])

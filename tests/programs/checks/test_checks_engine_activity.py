"""What an engine delivers, calculated from its metrics and from the tests that it gets."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestServer

from tests.programs.checks.conftest import create_context
from yrnode.programs.vllm.checks.engine_activity import BACKLOG_REQUESTS, EngineActivity
from yrnode.programs.vllm.checks.engine_progress import FullRanks
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client.engine_metrics import (
    EngineSample,
    distribute_load,
    parse_engine_metrics,
    parse_metrics_by_engine,
    read_load,
)

PAGE = b"""# TYPE vllm:num_requests_running gauge
process_cpu_seconds_total 1
vllm:num_requests_running{engine="0"} 2.0
vllm:num_requests_waiting{engine="0"} 3.0
vllm:num_requests_waiting_by_reason{engine="0",reason="capacity"} 2.0
vllm:num_requests_waiting_by_reason{engine="0",reason="deferred"} 1.0
vllm:kv_cache_usage_perc{engine="0"} 0.5
vllm:prefix_cache_queries_total{engine="0"} 100.0
vllm:iteration_tokens_total_count{engine="0"} 100.0
vllm:generation_tokens_total{engine="0"} 70.0
vllm:estimated_flops_per_gpu_total{engine="0"} 1.5e+12
vllm:request_success_total{engine="0",finished_reason="stop"} 4.0
vllm:request_success_total{engine="0",finished_reason="length"} 5.0
vllm:request_success_total{engine="0",finished_reason="abort"} 100.0
vllm:request_success_total{engine="0",finished_reason="error"} 1.0
http_requests_total{handler="/v1/completions",method="POST",status="2xx"} 11.0
http_requests_total{handler="/v1/completions",method="POST",status="4xx"} 100.0
http_requests_total{handler="/v1/completions",method="POST",status="5xx"} 2.0
http_requests_total{handler="/v1/models",method="GET",status="2xx"} 100.0
"""
STILL = EngineSample(True, flops=1.0)


def test_the_metrics_of_a_page() -> None:
    assert parse_engine_metrics(PAGE) == EngineSample(True, 70, 1.5e12, 9, 3, 1, 11, 0, 2, 3, 1, 0.5, True)
    assert parse_engine_metrics(b"process_cpu_seconds_total 1\n") == EngineSample()
    assert parse_engine_metrics(b"vllm:request_render_duration_seconds_count 1\n") == EngineSample()
    own, other = parse_metrics_by_engine(PAGE, (0, 1))
    assert (own.errors, own.answers) == (1, 11), "the API server's errors belong to no engine"
    assert not other.has_metrics


def test_a_negative_gauge_counts_as_no_request() -> None:
    sample = parse_engine_metrics(PAGE.replace(b"} ", b"} -"))
    assert (sample.running, sample.waiting, sample.deferred) == (0, 0, 0)


@pytest.mark.parametrize(("reported", "load"), [(2, 2), (-3, 0)])
async def test_the_load_is_never_negative(reported: int, load: int) -> None:
    async def report_load(_request: web.Request) -> web.Response:
        return web.json_response({"server_load": reported})

    app = web.Application()
    app.router.add_get("/load", report_load)
    async with TestServer(app) as server, ClientSession() as http:
        assert await read_load(http, str(server.make_url(""))) == load


def test_a_server_that_does_not_count_a_test_has_no_negative_clients() -> None:
    activity = EngineActivity()
    with activity.tests.ledger.count():
        for now in range(3):
            activity.tests.ledger.begin_sample()
            activity.record_demand(0, 0, now)
        assert activity.tests.ledger.least_at_server == 1
    assert activity.client_requests == 0


@pytest.mark.parametrize(
    ("old", "new", "is_work"),
    [
        (b"} 70.0", b"} 71.0", True),
        (b"1.5e+12", b"1.6e+12", True),
        (b'"stop"} 4', b'"stop"} 5', True),
        (b"} 100.0", b"} 200.0", False),
        (b'"error"} 1', b'"error"} 2', False),
        (b'waiting{engine="0"} 3', b'waiting{engine="0"} 4', False),
        (b"} 0.5", b"} 0.6", False),
    ],
)
def test_only_a_few_counters_are_work(old: bytes, new: bytes, is_work: bool) -> None:
    assert parse_engine_metrics(PAGE.replace(old, new)).has_computed_since(parse_engine_metrics(PAGE)) is is_work


@pytest.mark.parametrize(("running", "usage", "is_work"), [(1, 0.6, True), (0, 0.6, False), (1, 0.4, False)])
def test_without_flops_a_running_request_that_fills_the_cache_is_work(running, usage, is_work) -> None:
    before = EngineSample(True, running=running, cache_usage=0.5)
    assert replace(before, cache_usage=usage).has_computed_since(before) is is_work


def test_the_load_of_a_server_is_distributed_to_its_engines() -> None:
    assert distribute_load(7, [2]) == [7], "one engine: the server's number"
    assert distribute_load(None, [2]) == [2]
    assert distribute_load(None, [2, 0]) == [2, 0]
    assert distribute_load(5, [2, 0, 1]) == [2, 2, 1]
    assert distribute_load(2, [2, 1]) == [2, 1]


def read(activity: EngineActivity, now: float, load: int, unfinished: int | None = None, **counters: float) -> None:
    activity.tests.ledger.begin_sample()
    activity.record_sample(replace(STILL, **counters), now)
    activity.record_demand(load, load if unfinished is None else unfinished, now)


def answer_test(activity: EngineActivity, now: float, tokens: int = 1) -> None:
    with activity.tests.ledger.count(tokens) as entry:
        entry.record_response(200, tokens)
        activity.record_answer(now)


@pytest.mark.parametrize("clients", [0, 1, 3])
@pytest.mark.parametrize("is_counted", [False, True])
def test_a_new_test_request_does_not_change_the_number_of_clients(clients: int, is_counted: bool) -> None:
    activity = EngineActivity()
    read(activity, 0, clients)
    with activity.tests.ledger.count():
        read(activity, 1, clients + is_counted)
        assert activity.client_requests == clients
        read(activity, 2, 1)
        assert activity.client_requests == 0


def test_tests_in_quick_succession_do_not_hide_a_client() -> None:
    activity = EngineActivity()
    read(activity, 0, 0)
    answer_test(activity, 0.5)
    read(activity, 1, 1)
    for now in range(2, 6):
        with activity.tests.ledger.count(), activity.tests.ledger.count():
            read(activity, now, 1)
        assert activity.client_requests == 1
    read(activity, 6, 0)
    assert activity.client_requests == 0


def test_an_engine_without_demand_does_not_stall() -> None:
    activity = EngineActivity()
    for now in range(100):
        read(activity, now, 0)
    assert activity.get_stalled_s(99) == 0


def test_a_stall_lasts_from_the_last_work_to_the_next() -> None:
    activity = EngineActivity()
    for now, tokens in ((1, 1), (2, 2), (3, 2), (9, 2)):
        read(activity, now, 3, tokens=tokens)
    assert activity.get_stalled_s(9) == 7
    read(activity, 11, 3, tokens=3)
    assert activity.get_stalled_s(11) == 0


def test_a_missed_canary_keeps_the_stall_between_clients_that_give_up() -> None:
    activity = EngineActivity()
    read(activity, 0, 1)
    activity.missed_canaries = 1
    read(activity, 9, 0)
    assert activity.get_stalled_s(9) == 9
    answer_test(activity, 10)
    read(activity, 11, 0)
    assert (activity.get_stalled_s(50), activity.missed_canaries) == (0, 0)


def test_sleep_is_no_stall() -> None:
    activity = EngineActivity(is_asleep=True)
    read(activity, 0, 5)
    read(activity, 500, 5)
    activity.is_asleep = False
    read(activity, 502, 5)
    assert (activity.get_stalled_s(504), activity.get_backlog_s(504)) == (2, 2)


def test_the_chunks_of_a_long_prompt_are_work_for_clients_while_a_test_waits_behind_it() -> None:
    activity = EngineActivity()
    with activity.tests.ledger.count():
        for now in range(1, 30):
            read(activity, now, 2, flops=now)
    assert (activity.get_stalled_s(29), activity.get_requests_stalled_s(29)) == (0, 0)


@pytest.mark.parametrize(("tokens", "stalled_s"), [(0, 20), (5, 20), (6, 0)])
def test_only_tokens_beyond_those_of_tests_are_work_for_clients(tokens: int, stalled_s: float) -> None:
    activity = EngineActivity()
    read(activity, 0, 8)
    for i in range(1, 11):
        answer_test(activity, 2 * i - 0.5, tokens=5)
        read(activity, 2 * i, 8, tokens=tokens * i, successes=i, flops=1 + i)
        assert activity.get_stalled_s(2 * i) == 0
    assert activity.get_requests_stalled_s(20) == stalled_s
    assert not activity.do_clients_succeed(20)


def test_a_test_that_waits_keeps_its_share_while_others_end() -> None:
    activity = EngineActivity()
    read(activity, 0, 8)
    with activity.tests.ledger.count(5) as entry:
        answer_test(activity, 1, tokens=5)
        for now in (2, 4, 6):
            read(activity, now, 8, tokens=5, successes=1, flops=2)
        entry.record_response(200, 5)
    read(activity, 8, 8, tokens=10, successes=2, flops=3)
    assert (activity.get_requests_stalled_s(8), activity.do_clients_succeed(8)) == (8, False)


def test_a_test_that_ends_during_a_sample_may_be_counted_in_the_next() -> None:
    activity = EngineActivity()
    read(activity, 0, 8)
    for i in range(1, 51):
        activity.tests.ledger.begin_sample()
        answer_test(activity, 4 * i - 3)
        activity.record_sample(replace(STILL, tokens=i - 1, successes=i - 1, flops=i), 4 * i - 2)
        read(activity, 4 * i, 8, tokens=i, successes=i, flops=i + 1)
    assert activity.get_requests_stalled_s(200) == 200


@pytest.mark.parametrize(
    ("every_s", "tokens", "is_client"), [(8, 1, False), (8, 0, False), (2, 1, True), (8, 2, True)]
)
def test_the_test_of_the_router_is_no_client(every_s: int, tokens: int, is_client: bool) -> None:
    activity = EngineActivity()
    activity.tests.ledger.router.set_rate(1, 8)
    for now in range(0, 100, 2):
        count = now // every_s
        read(activity, now, 5, tokens=tokens * count, successes=count, flops=1 + count)
    assert activity.do_clients_succeed(100) is is_client
    assert (activity.get_requests_stalled_s(100) < 10) is is_client


def test_tests_that_were_never_counted_do_not_hide_later_clients() -> None:
    activity = EngineActivity()
    for now in range(50):
        with activity.tests.ledger.count():
            pass
        read(activity, now, 0)
    read(activity, 50, 0)
    read(activity, 51, 0, successes=1)
    assert activity.do_clients_succeed(51)


def test_a_success_of_the_engine_is_none_if_the_api_server_fails() -> None:
    activity = EngineActivity()
    for now in range(8):
        read(activity, now, 1, tokens=now, successes=now, errors=now, answers=3)
    assert (activity.client_errors, activity.do_clients_succeed(8)) == (7, False)
    read(activity, 8, 1, tokens=8, successes=8, errors=8, answers=4)
    assert (activity.client_errors, activity.do_clients_succeed(8)) == (0, True)


def test_errors_beside_long_answers_do_not_count() -> None:
    activity = EngineActivity()
    for now in range(100):
        read(activity, now, 3, tokens=50 * now, errors=now, answers=0)
    assert activity.client_errors == 0


def test_errors_of_tests_are_not_those_of_clients_and_old_ones_are_forgotten() -> None:
    activity = EngineActivity()
    read(activity, 0, 0)
    with activity.tests.ledger.count() as entry:
        entry.record_response(500)
    read(activity, 1, 0, errors=3)
    assert activity.client_errors == 2
    read(activity, 22, 0, errors=3)
    assert activity.client_errors == 0


def test_a_new_instance_keeps_the_longest_stall_that_ended_by_itself() -> None:
    ranks = RankContext()
    activity = ranks.get_activity("rank", "i1")
    for now, tokens in ((0, 0), (71, 1), (75, 2)):
        read(activity, now, 1, tokens=tokens)
    assert activity.longest_stall_s == 71, "a short pause is not a stall"
    assert ranks.get_activity("rank", "i1") is activity
    assert ranks.get_activity("rank", "i2").longest_stall_s == 71
    assert ranks.get_activity("other", "i1").longest_stall_s == 0


@pytest.mark.parametrize(
    ("name", "step_s", "stalled_s", "is_excused"),
    [("rank/a/1", 8, 12, True), ("rank/a/1", 8, 16, False), ("rank/a/1", 2, 12, False), ("rank/b/0", 8, 12, False)],
)
def test_an_engine_may_wait_for_two_slow_steps_of_its_group(name, step_s, stalled_s, is_excused) -> None:
    ranks = RankContext()
    working, waiting = ranks.get_activity("rank/a/0", "i1"), ranks.get_activity(name, "i2")
    for now in range(0, 41, step_s):
        read(working, now, 1, flops=1 + now, running=1)
    read(waiting, 41 - stalled_s, 1)
    assert waiting.may_be_in_step(41) is is_excused
    waiting.stall_limit_s = waiting.get_stalled_s(41)
    assert not waiting.may_be_in_step(41), "slow steps never postpone the stall limit"


@pytest.mark.parametrize(
    ("prompt_times", "stalled_s", "is_excused"),
    [
        ([], 10, False),
        ([0.2], 10, False),
        ([30, 0.2, 9], 10, False),
        ([2.4], 17, True),
        ([2.4], 19, False),
        ([30], 19, True),
        ([30], 20, False),
    ],
)
def test_only_a_device_that_is_slow_with_every_test_prompt_gets_longer_steps(prompt_times, stalled_s, is_excused):
    activity = EngineActivity()
    for seconds in prompt_times:
        activity.record_prompt_time(400, seconds)
    read(activity, 1, 1)
    assert activity.may_be_in_step(1 + stalled_s) is is_excused


def test_the_backlog_lasts_while_several_requests_are_unfinished() -> None:
    activity = EngineActivity()
    for now, load, unfinished in ((1, 9, 9), (5, 2, 2), (9, 4, 3)):
        read(activity, now, load, unfinished)
    assert activity.get_backlog_s(9) == 8
    read(activity, 10, 9, BACKLOG_REQUESTS - 1)
    assert activity.get_backlog_s(10) == 0, "requests whose clients do not read the answer are finished"
    with activity.tests.ledger.count():
        read(activity, 11, BACKLOG_REQUESTS)
    assert activity.get_backlog_s(12) == 0, "one of them may be the test"
    read(activity, 11.5, BACKLOG_REQUESTS)
    assert activity.get_backlog_s(12) == 0, "the server may have answered before the test ended"
    read(activity, 12, BACKLOG_REQUESTS)
    with activity.tests.ledger.count():
        read(activity, 15, BACKLOG_REQUESTS)
    assert activity.get_backlog_s(15) == 3, "the test may not have arrived yet"


@pytest.mark.parametrize(("clients", "stalled_s", "backlog_s"), [(0, 0, 0), (1, 8, 0), (2, 8, 8)])
def test_a_test_that_hangs_is_no_client(clients: int, stalled_s: float, backlog_s: float) -> None:
    activity = EngineActivity()
    with activity.tests.ledger.count():
        read(activity, 1, 3)
        read(activity, 9, clients + 1)
    assert (activity.get_requests_stalled_s(9), activity.get_backlog_s(9)) == (stalled_s, backlog_s)


# The variable for balance scheduling excuses a waiting rank only on a release that reads it.


@pytest.mark.parametrize(
    ("answer", "is_excused"), [({"version": "0.26.0"}, True), ({"version": "0.30.0"}, False), ({}, True)]
)
async def test_the_running_release_decides(http, serve, answer, is_excused):
    tokens = itertools.count()

    async def get_metrics(_):
        lines = {"num_requests_running": 2, "generation_tokens_total": next(tokens)}
        return web.Response(text="".join(f'vllm:{name}{{engine="0"}} {value}\n' for name, value in lines.items()))

    async def get_version(_):
        return web.json_response(answer)

    url = await serve(web.get("/metrics", get_metrics), web.get("/version", get_version))
    params = {"url": url, "group": "serve", "seats": 128, "balances_by_variable": True}
    ranks = FullRanks(create_context(http, list_group_urls=lambda _: [url]), params)
    assert [await ranks.is_any_working() for _ in range(2)] == [False, is_excused]

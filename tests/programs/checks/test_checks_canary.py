"""When a rank gets a canary, and what the canary and progress checks conclude from the answers."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, field, replace
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web

from tests.programs.checks.conftest import COMPLETION, RANK, Clock, Serve, create_context
from tests.support.etcd import free_port
from tests.support.waiting import until
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.health_checks import create_check
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.engine_progress import EngineProgressCheck
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client.own_requests import Turn

OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN

PAGE = """vllm:num_requests_running{{engine="0"}} {0.running}
vllm:num_requests_waiting{{engine="0"}} {0.waiting}
vllm:kv_cache_usage_perc{{engine="0"}} {0.usage}
vllm:generation_tokens_total{{engine="0"}} {0.tokens}
vllm:request_success_total{{engine="0",finished_reason="stop"}} {0.successes}
vllm:request_success_total{{engine="0",finished_reason="error"}} {0.errors}
"""
SERVER_ERRORS = """
http_requests_total{{handler="/v1/completions",method="POST",status="2xx"}} {0.successes}
http_requests_total{{handler="/v1/completions",method="POST",status="5xx"}} {0.server_errors}
"""


class Checks:
    """The canary and progress checks of one server. `after_s` advances the clock first."""

    def __init__(self, http: aiohttp.ClientSession, url: str, **params: Any) -> None:
        self.clock = Clock()
        self.group_urls = [url]
        self.context = create_context(http, clock=self.clock, list_group_urls=lambda _: self.group_urls)
        params |= {"url": url, "model": "m", "key": "", "group": "serve", "idle_s": 30.0, "answer_s": 0.2}
        params |= {"load": True, "stall_timeout_s": 180.0, "seats": 2}
        self.canary_spec = CheckSpec("canary", period_s=1.0, timeout_s=35.0, failure_threshold=2, params=params)
        self.canary = create_check("rank", self.canary_spec, self.context)
        self.progress = create_check(
            "rank", CheckSpec("progress", period_s=2.0, timeout_s=5.0, params=params), self.context
        )

    @property
    def activity(self) -> EngineActivity:
        return self.context.get_shared(RankContext).get_activity(RANK.component, RANK.instance)

    async def probe_progress(self, after_s: float = 2.0) -> CheckResult:
        self.clock.now += after_s
        return await self.progress.probe(RANK)

    async def probe_canary(self, after_s: float = 0.0) -> CheckResult:
        self.clock.now += after_s
        return await self.canary.probe(RANK)


@dataclass
class Rank:
    """A server with one engine."""

    load: int = 0
    tokens: int = 0
    successes: int = 0
    errors: int = 0
    server_errors: int = 0
    version: str = "0.26.0"
    running: int = 2
    waiting: int = 3
    usage: float = 0.1
    status: int = 200
    body: Any = field(default_factory=lambda: COMPLETION)
    answers: bool = True
    has_metrics: bool = True
    metrics_fault: int | str | None = None
    """A status, another page, or "hang"."""
    is_sleeping: bool = False
    released: asyncio.Event = field(default_factory=asyncio.Event)
    completions: int = 0
    url: str = ""
    checks: Checks = field(init=False)

    async def complete(self, _: web.Request) -> web.Response:
        self.completions += 1
        if not self.answers:
            await self.released.wait()
        return web.json_response(self.body if self.status == 200 else {"error": "it failed"}, status=self.status)

    async def get_sleep(self, _: web.Request) -> web.Response:
        return web.json_response({"is_sleeping": self.is_sleeping})

    async def get_load(self, _: web.Request) -> web.Response:
        return web.json_response({"server_load": self.load})

    async def get_version(self, _: web.Request) -> web.Response:
        return web.json_response({"version": self.version}) if self.version else web.Response(text="<html>")

    async def get_metrics(self, _: web.Request) -> web.Response:
        if self.metrics_fault == "hang":
            await self.released.wait()
        elif isinstance(self.metrics_fault, int):
            return web.Response(status=self.metrics_fault)
        elif self.metrics_fault:
            return web.Response(text=self.metrics_fault)
        page = PAGE + (SERVER_ERRORS if self.server_errors else "")
        return web.Response(text=page.format(self) if self.has_metrics else "")


async def start_rank(http: aiohttp.ClientSession, serve: Serve, **fields: Any) -> Rank:
    rank = Rank(**fields)
    rank.url = await serve(
        web.post("/v1/completions", rank.complete),
        web.get("/load", rank.get_load),
        web.get("/metrics", rank.get_metrics),
        web.get("/is_sleeping", rank.get_sleep),
        web.get("/version", rank.get_version),
    )
    rank.checks = Checks(http, rank.url)
    return rank


@pytest_asyncio.fixture
async def rank(http: aiohttp.ClientSession, serve: Serve) -> Rank:
    """A rank that has started: one canary was answered."""
    rank = await start_rank(http, serve, tokens=1, successes=1)
    assert (await rank.checks.probe_canary()).status is OK
    for _ in range(2):
        assert (await rank.checks.probe_progress(1.0)).status is OK
    return rank


async def test_an_idle_rank_gets_a_canary_periodically(rank: Rank) -> None:
    for _ in range(5):
        assert (await rank.checks.probe_canary(1.0)).status is OK
    assert rank.completions == 1
    assert (await rank.checks.probe_canary(30.0)).status is OK
    assert rank.completions == 2


async def test_one_idle_rank_of_a_group_gets_a_canary_at_a_time(rank: Rank) -> None:
    async with (
        rank.checks.context.get_shared(RankContext).get_activity("rank/serve/1", "i2").tests.take_turn(Turn.ROUTINE)
    ):
        assert (await rank.checks.probe_canary(60.0)).status is OK
        assert rank.completions == 1
    await rank.checks.probe_canary()
    assert rank.completions == 2


async def test_an_idle_rank_gets_no_canary_while_another_rank_is_not_ready(rank: Rank) -> None:
    """After the death of one vLLM rank, the next request kills the others."""
    checks = rank.checks
    checks.context.get_shared(RankContext).describe_other_unready_nodes = lambda _: "n1 is not ready"
    checks.canary = create_check("rank", checks.canary_spec, checks.context)
    await checks.probe_canary()
    found = await checks.probe_canary(60.0)
    assert (found.status, rank.completions) == (OK, 2)
    assert "n1 is not ready" in found.detail
    # A busy rank that stalls gets one all the same.
    rank.load = 1
    for _ in range(8):
        await checks.probe_progress()
    await checks.probe_canary()
    assert rank.completions == 3


async def test_a_rank_that_works_off_a_queue_gets_no_canary(rank: Rank) -> None:
    rank.answers = False
    for _ in range(30):
        rank.load, rank.tokens = 9, rank.tokens + 1
        assert (await rank.checks.probe_progress()).status is OK
        assert (await rank.checks.probe_canary()).status is OK
    assert rank.completions == 1


async def test_a_stalled_rank_gets_two_canaries_at_once_and_then_periodic_ones(rank: Rank) -> None:
    checks = rank.checks
    rank.answers = False
    rank.load = 1
    await checks.probe_progress()
    result = await checks.probe_progress(11.0)
    assert (result.status, result.measurements["stall_limit_s"]) == (FAIL, 180.0)
    for missed in (1, 2):
        result = await checks.probe_canary(0.01)
        assert (result.status, result.measurements) == (FAIL, {"missed": missed})
    assert (await checks.probe_canary(0.1)).measurements == {"missed": 2}
    assert rank.completions == 3
    assert (await checks.probe_canary(0.2)).measurements == {"missed": 3}
    result = await checks.probe_progress()
    assert result.measurements["stalled_s"] > 12
    assert re.search(r"\b1\d s \(1 in flight\)", result.detail)
    # Now its engine makes progress for others: a late canary would only show a busy rank.
    rank.tokens += 9
    rank.load = 5
    assert (await checks.probe_progress()).status is OK
    assert (await checks.probe_canary()).status is OK


@pytest.mark.parametrize(("work_after_s", "status"), [(0.15, UNKNOWN), (0.05, FAIL)])
async def test_a_late_canary_is_no_miss_if_the_engine_has_just_worked(rank: Rank, work_after_s, status) -> None:
    checks = rank.checks
    rank.answers = False
    rank.load = 1
    await checks.probe_progress()
    await checks.probe_progress(9.0)
    probe = asyncio.create_task(checks.probe_canary())
    await until(lambda: checks.activity.tests.ledger.in_flight)
    checks.activity.record_client_work(checks.clock.now + work_after_s)
    assert (await probe).status is status
    assert checks.activity.missed_canaries == (status is FAIL)


async def test_a_rank_with_a_stopped_engine_gets_a_canary_at_once_with_a_shorter_timeout(rank: Rank) -> None:
    rank.answers = False
    rank.checks.activity.process_stopped = True
    result = await rank.checks.probe_canary(1.0)
    assert (result.status, result.measurements) == (FAIL, {"missed": 1})
    assert "no token within 0.06 s" in result.detail


async def test_requests_that_are_stuck_while_canaries_are_answered(rank: Rank) -> None:
    rank.load = 2
    await rank.checks.probe_progress()
    await rank.checks.probe_progress(10.0)
    assert (await rank.checks.probe_canary()).status is OK
    rank.tokens += 1
    result = await rank.checks.probe_progress()
    assert (result.status, "stalled_s" in result.measurements) == (FAIL, False)
    assert (result.measurements["requests_stalled_s"], result.measurements["backlog_s"]) == (12, 12)
    assert "12 s (2 in flight)" in result.detail


async def test_a_request_that_others_overtake_is_reported_after_a_minute(rank: Rank) -> None:
    rank.load, rank.running, rank.waiting = 2, 1, 1
    results = []
    for count in range(40):
        rank.tokens += 10
        rank.successes += 1
        rank.metrics_fault = PAGE.format(rank) + f'vllm:time_to_first_token_seconds_sum{{engine="0"}} {count / 10}\n'
        results.append(await rank.checks.probe_progress())
    assert (results[29].status, results[-1].status) == (OK, FAIL)
    assert results[-1].detail == "a request is stuck for at least 74 s (2 in flight), but others are answered"


async def test_a_queue_that_changes_behind_held_blocks_is_a_stall(rank: Rank) -> None:
    rank.running, rank.usage = 0, 0.99
    for count in range(10):
        rank.load = rank.waiting = 2 + count % 3
        result = await rank.checks.probe_progress()
    assert (result.measurements["stalled_s"], result.measurements["cache_usage"]) == (18, 0.99)
    assert "requests_stalled_s" not in result.measurements


async def test_one_answered_test_does_not_end_the_wait_of_the_clients(rank: Rank) -> None:
    rank.load = 2
    await rank.checks.probe_progress()
    await rank.checks.probe_progress(30.0)
    rank.checks.activity.record_answer(rank.checks.clock.now)
    facts = (await rank.checks.probe_progress(12.0)).measurements
    assert (facts["stalled_s"], facts["requests_stalled_s"], facts["backlog_s"]) == (12, 42, 42)


@pytest.mark.parametrize(
    ("own", "other", "works", "is_queueing"),
    [
        ({}, {}, True, True),
        ({}, {}, False, False),
        ({}, {"running": 1}, True, False),
        ({"usage": 0.99}, {}, True, False),
        ({"running": 1}, {}, True, False),
        ({"waiting": 0}, {}, True, False),
    ],
)
async def test_a_rank_with_a_free_cache_may_wait_for_a_full_one(http, serve, own, other, works, is_queueing) -> None:
    rank = await start_rank(http, serve, **{"load": 1, "running": 0, "waiting": 1, **own})
    full = await start_rank(http, serve, **other)
    rank.checks.group_urls += [f"http://127.0.0.1:{free_port()}", full.url]
    results = []
    for _ in range(30):
        full.tokens += works
        results.append((await rank.checks.probe_progress()).status)
    assert (FAIL not in results) is is_queueing


async def test_errors_are_repeated_until_a_client_succeeds(rank: Rank) -> None:
    rank.status = 500
    results = [await rank.checks.probe_canary(after_s) for after_s in (30.0, 0.01, 0.05)]
    assert [result.status for result in results] == [FAIL] * 3
    assert [result.measurements.get("errors_s") for result in results] == [None, None, pytest.approx(0.06)]
    assert rank.completions == 3
    rank.successes += 5
    await rank.checks.probe_progress()
    assert (await rank.checks.probe_canary()).status is OK
    rank.checks.activity.client_success_at = rank.checks.clock.now + 20
    results = [await rank.checks.probe_canary(after_s) for after_s in (30.0, 0.1)]
    assert results[1].measurements == {"errors_s": pytest.approx(0.1), "clients_succeed": 1}
    rank.errors += 9
    await rank.checks.probe_progress()
    assert "clients_succeed" not in (await rank.checks.probe_canary()).measurements


@pytest.mark.parametrize(("tokens", "status"), [(50, UNKNOWN), (0, FAIL)])
async def test_status_503_is_no_error_while_the_engine_works(rank: Rank, tokens: int, status: CheckStatus) -> None:
    rank.status, rank.load, rank.waiting, results = 503, 9, 0, []
    for _ in range(10):
        rank.tokens, rank.errors = rank.tokens + tokens, rank.errors + 5
        await rank.checks.probe_progress()
        results.append(await rank.checks.probe_canary(3.0))
    assert {result.status for result in results if "HTTP 503" in result.detail} == {status}


async def test_invalid_bodies_are_found_although_the_server_counts_successes(rank: Rank) -> None:
    rank.body, rank.waiting, rank.load = "", 0, 2
    for _ in range(20):
        rank.tokens, rank.successes = rank.tokens + 50, rank.successes + 5
        await rank.checks.probe_progress()
        result = await rank.checks.probe_canary()
    assert (result.status, set(result.measurements)) == (FAIL, {"invalid_body", "errors_s"})


@pytest.mark.parametrize(
    ("version", "engine_errors", "may_restart"),
    [
        ("0.18.0", 0, False),
        ("0.23.0+empty", 0, False),
        ("dev", 0, False),
        ("", 0, False),
        ("0.18.0", 2, True),
        ("0.26.0", 0, True),
    ],
)
async def test_errors_that_may_be_invalid_requests_restart_nothing(
    rank: Rank, version: str, engine_errors: int, may_restart: bool
) -> None:
    rank.version = version
    rank.successes += 5
    for _ in range(17):
        await rank.checks.probe_progress()
        if rank.checks.clock.now > 1012:
            rank.server_errors += 2
            rank.errors += engine_errors
    result = await rank.checks.probe_progress()
    assert (result.status, "succeeded_before" in result.measurements) == (FAIL, may_restart)


@pytest.mark.parametrize("were_served", [True, False])
async def test_clients_that_get_only_errors_while_canaries_pass(rank: Rank, were_served: bool) -> None:
    rank.successes += 5 * were_served
    for _ in range(12):
        await rank.checks.probe_progress()
        rank.errors += rank.checks.clock.now > 1012
    for _ in range(5):
        rank.errors += 2
        result = await rank.checks.probe_progress()
    assert (result.status, "succeeded_before" in result.measurements) == (FAIL, were_served)
    assert result.measurements["failing_s"] >= 10
    rank.successes += 1
    assert (await rank.checks.probe_progress()).status is OK


async def test_a_starting_rank_that_works_for_clients_passes_without_its_canary(http, serve) -> None:
    rank = await start_rank(http, serve, answers=False, load=40)
    probe = asyncio.create_task(rank.checks.probe_canary())
    await until(lambda: rank.completions)
    for tokens in (0, 50):
        rank.tokens = tokens
        await rank.checks.probe_progress()
    assert "not tested, because it is busy" in (await probe).detail
    assert probe.result().passes_gate


async def test_without_metrics_a_late_answer_is_work(rank: Rank) -> None:
    rank.has_metrics, rank.answers, rank.load = False, False, 40
    await rank.checks.probe_progress()
    assert (await rank.checks.probe_progress(20.0)).status is UNKNOWN
    assert (await rank.checks.probe_canary()).measurements == {"missed": 1, "no_verdict": 1}
    assert (await rank.checks.probe_progress()).measurements["stalled_s"] == 22
    rank.released.set()
    await until(lambda: not rank.checks.activity.missed_canaries)
    assert "stalled_s" not in (await rank.checks.probe_progress()).measurements


@pytest.mark.parametrize("is_full", [False, True], ids=["queue", "status-503"])
@pytest.mark.parametrize(
    "fault", [500, 404, "<html>", *(f"vllm:num_requests_running{{}} {n}" for n in ("x", "+Inf"))]
)
async def test_without_metrics_a_queue_is_unknown_until_the_stall_limit(rank: Rank, fault, is_full) -> None:
    checks = rank.checks
    rank.metrics_fault, rank.load, rank.answers, rank.status = fault, 40, is_full, 503
    await checks.probe_progress()
    canary = await checks.probe_canary(20.0)
    progress = await checks.probe_progress()
    for result in (canary, progress):
        assert (result.status, result.measurements["no_verdict"], "metrics" in result.detail) == (UNKNOWN, 1, True)
    assert (canary.measurements["missed"], progress.measurements["queued"]) == (1, 1)
    at_limit = await checks.probe_progress(158.0)
    assert (at_limit.status, "queued" in at_limit.measurements) == (FAIL, False)
    rank.metrics_fault, rank.tokens = None, 99
    assert (await checks.probe_progress()).status is OK
    await checks.canary.close()


async def test_a_server_whose_metrics_alone_do_not_come_is_not_silent(rank: Rank) -> None:
    checks = rank.checks
    rank.metrics_fault, rank.load = "hang", 40
    checks.progress.spec = replace(checks.progress.spec, timeout_s=2.0)
    assert "metrics: no response in time" in (await checks.probe_progress()).detail
    assert (checks.activity.may_hide_queue, checks.activity.client_requests) == (True, 40)
    await checks.progress.close()


async def test_without_metrics_and_clients_a_missed_canary_is_in_no_queue(rank: Rank) -> None:
    rank.metrics_fault, rank.answers, rank.load = 500, False, 1
    await rank.checks.probe_progress()
    await rank.checks.probe_canary(30.0)
    await rank.checks.probe_progress()
    assert (await rank.checks.probe_progress()).status is FAIL
    assert (await rank.checks.probe_canary()).status is FAIL
    await rank.checks.canary.close()


async def test_a_step_may_take_twice_as_long_as_the_one_before(rank: Rank) -> None:
    checks = rank.checks
    rank.answers, rank.load = False, 9
    await checks.probe_progress()
    for step_s in (8.0, 15.0, 28.0):
        assert (await checks.probe_progress(step_s - 1)).status is OK
        rank.usage += 0.01
        assert (await checks.probe_progress(1.0)).status is OK
    assert (await checks.probe_canary(20.0)).status is UNKNOWN
    assert (await checks.probe_progress(36.0)).measurements["stalled_s"] == 56
    assert (await checks.probe_canary()).measurements == {"missed": 1}


async def test_an_api_server_that_answers_late_is_silent_until_then(http, serve) -> None:
    rank = Rank(load=3)

    async def get_load(request: web.Request) -> web.Response:
        await rank.released.wait()
        return await rank.get_load(request)

    checks = Checks(http, await serve(web.get("/load", get_load), web.get("/metrics", rank.get_metrics)))
    spec, checks.progress.spec = checks.progress.spec, replace(checks.progress.spec, timeout_s=0.01)
    assert (await checks.probe_progress()).status is UNKNOWN
    assert (await checks.probe_progress(20.0)).measurements["stalled_s"] == 20
    checks.progress.spec = spec
    rank.released.set()
    await checks.probe_progress()
    rank.tokens += 9
    assert (await checks.probe_progress()).status is OK


async def test_a_wake_up_that_does_not_end_is_no_sleep(rank: Rank) -> None:
    sleep = create_check("rank", replace(rank.checks.canary_spec, name="sleep"), rank.checks.context)
    rank.is_sleeping = True
    await sleep.probe(RANK)
    sleep.params = {**sleep.params, "url": f"http://127.0.0.1:{free_port()}"}
    for after_s, is_asleep in ((179, True), (1, False)):
        rank.checks.clock.now += after_s
        assert ("asleep" in (await sleep.probe(RANK)).measurements) is is_asleep
        assert rank.checks.activity.is_asleep is is_asleep


async def test_a_server_that_does_not_report_its_sleep_is_not_shown_as_awake(rank, serve):
    sleep = create_check("rank", replace(rank.checks.canary_spec, name="sleep"), rank.checks.context)
    assert (await sleep.probe(RANK)).shown_status is OK
    sleep.params = {**sleep.params, "url": await serve()}
    result = await sleep.probe(RANK)
    assert (result.shown_status, rank.checks.activity.is_asleep) == (UNKNOWN, False)
    assert result.detail == "not tested, because the server does not report whether it sleeps"


async def test_a_headless_server_passes_if_its_engines_work_for_clients(http, serve) -> None:
    rank = await start_rank(http, serve, status=503)
    checks, results = Checks(http, rank.url, ranks=(0,), idle=False), []
    for rank.tokens in (0, 50):
        results.append(await checks.probe_canary(1.0))
    results.append(await checks.probe_canary(1.0))
    assert (results[0].status, any(result.passes_gate for result in results)) == (FAIL, True)


async def test_a_sleeping_rank_gets_no_canary(rank: Rank) -> None:
    sleep = create_check("rank", replace(rank.checks.canary_spec, name="sleep"), rank.checks.context)
    rank.is_sleeping, rank.load = True, 2
    assert (await sleep.probe(RANK)).measurements == {"asleep": 1}
    for _ in range(3):
        assert (await rank.checks.probe_progress(100.0)).status is OK
        assert (await rank.checks.probe_canary()).status is UNKNOWN
    rank.is_sleeping = False
    assert ((await sleep.probe(RANK)).detail, rank.completions) == ("awake", 1)
    assert (await rank.checks.probe_canary(30.0)).status is OK


@pytest.mark.parametrize("status", [401, 404])
async def test_a_rejected_canary_proves_that_the_server_works(rank: Rank, status: int) -> None:
    rank.status = status
    result = await rank.checks.probe_canary(30.0)
    assert (result.status, result.passes_gate, result.measurements) == (UNKNOWN, True, {"refused": 1})
    assert f"HTTP {status}" in result.detail


async def test_the_engine_counts_the_requests_if_the_server_does_not(http: aiohttp.ClientSession, rank: Rank) -> None:
    params = {"url": rank.url, "group": "serve", "load": False, "stall_timeout_s": 180.0}
    progress = EngineProgressCheck(
        CheckSpec("progress", period_s=2.0, timeout_s=5.0, params=params), create_context(http)
    )
    assert (await progress.probe(RANK)).detail.startswith("5 in flight")


async def test_a_server_that_does_not_respond_has_unknown_progress(http: aiohttp.ClientSession) -> None:
    assert (await Checks(http, f"http://127.0.0.1:{free_port()}").probe_progress()).status is UNKNOWN


@dataclass
class Head:
    """A server with two engines. `reported`: the requests that each of them reports."""

    load: int = 0
    reported: list[int] = field(default_factory=lambda: [0, 0])
    tokens: list[int] = field(default_factory=lambda: [0, 0])
    answers: list[bool] = field(default_factory=lambda: [True, True])
    completions: list[int] = field(default_factory=list)
    checks: Checks = field(init=False)

    async def complete(self, request: web.Request) -> web.Response:
        rank = int(request.headers["X-data-parallel-rank"])
        self.completions.append(rank)
        if not self.answers[rank]:
            await asyncio.Event().wait()
        return web.json_response(COMPLETION)

    async def get_load(self, _: web.Request) -> web.Response:
        return web.json_response({"server_load": self.load})

    async def get_metrics(self, _: web.Request) -> web.Response:
        lines = [f'vllm:num_requests_running{{engine="{n}"}} {count}.0' for n, count in enumerate(self.reported)]
        lines += [f'vllm:generation_tokens_total{{engine="{n}"}} {count}.0' for n, count in enumerate(self.tokens)]
        return web.Response(text="\n".join(lines) + "\n")


@pytest_asyncio.fixture
async def head(http: aiohttp.ClientSession, serve: Serve) -> Head:
    """Has started: each engine has answered a canary."""
    head = Head()
    url = await serve(
        web.post("/v1/completions", head.complete),
        web.get("/load", head.get_load),
        web.get("/metrics", head.get_metrics),
    )
    head.checks = Checks(http, url, ranks=(0, 1))
    assert (await head.checks.probe_canary()).detail.startswith("2 engines: ")
    assert sorted(head.completions) == [0, 1]
    head.completions.clear()
    assert (await head.checks.probe_progress()).status is OK
    return head


async def test_idle_engines_get_canaries_one_after_another(head: Head) -> None:
    assert (await head.checks.probe_canary(27.0)).status is OK
    assert head.completions == []
    for after_s in (1.0, 1.0, 1.0):
        assert (await head.checks.probe_canary(after_s)).status is OK
    assert head.completions == [0, 1]


async def test_one_hung_idle_engine_of_two_is_found(head: Head) -> None:
    head.answers[1] = False
    results = [await head.checks.probe_canary(after_s) for after_s in (30.0, 1.0)]
    assert [r.status for r in results] == [OK, FAIL]
    assert (results[1].detail[:10], results[1].measurements) == ("engine 1: ", {"missed": 1})
    assert (await head.checks.probe_canary(0.1)).measurements == {"missed": 2}
    await head.checks.probe_progress()
    stalled = await head.checks.probe_progress(60.0)
    assert stalled.detail.startswith("engine 1: ")
    assert stalled.measurements["stalled_s"] == 60


async def test_one_stalled_busy_engine_of_two_is_found(head: Head) -> None:
    head.load, head.reported, head.answers[1] = 3, [2, 1], False
    await head.checks.probe_progress()
    for _ in range(6):
        head.tokens[0] += 5
        result = await head.checks.probe_progress()
    assert (result.status, result.measurements["stalled_s"]) == (FAIL, 12.0)
    assert result.detail.startswith("engine 1: ")
    assert [(await head.checks.probe_canary(0.1)).measurements for _ in range(2)] == [{"missed": 1}, {"missed": 2}]
    assert set(head.completions) == {1}, "the other one makes progress"


async def test_a_request_that_no_engine_reports_is_expected_at_those_that_report_none(head: Head) -> None:
    """An engine that was stopped while it was idle still reports that it has no requests."""
    head.load, head.reported, head.answers[1] = 3, [2, 0], False
    await head.checks.probe_progress()
    for _ in range(6):
        head.tokens[0] += 5
        result = await head.checks.probe_progress()
    assert result.detail.startswith("engine 1: ")
    assert "12 s (1 in flight)" in result.detail
    assert (await head.checks.probe_canary()).measurements == {"missed": 1}
    assert head.completions == [1]


async def test_every_engine_gets_a_canary_if_a_process_is_stopped(head: Head) -> None:
    head.answers[1] = False
    head.checks.activity.process_stopped = True
    assert (await head.checks.probe_canary(1.0)).measurements == {"missed": 1}
    assert sorted(head.completions) == [0, 1]

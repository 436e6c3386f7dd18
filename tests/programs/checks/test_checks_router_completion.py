"""The test through the router tells failures from queueing, and narrows a failure down."""

from __future__ import annotations

from dataclasses import replace

import pytest
import pytest_asyncio
from aiohttp import web

from tests.programs.checks.conftest import RANK, Clock, Server, create_answer, create_context
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.escalation import RequestRoute
from yrnode.model.spec import CheckSpec
from yrnode.programs.health_checks import create_check
from yrnode.programs.router import router_completion
from yrnode.programs.router.router_completion import RouterContext
from yrnode.programs.vllm.client.completion import ModelServer

pytestmark = pytest.mark.asyncio
OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN
PLACE = {
    "do_remote_prefill": True,
    "remote_block_ids": [0],
    "remote_engine_id": "e",
    "remote_host": "h",
    "remote_port": 1,
}
ANSWER = create_answer(PLACE)


class Service:
    def __init__(self, http, router: Server, prefill: Server, decode: Server) -> None:
        self.router, self.prefill, self.decode, self.clock = router, prefill, decode, Clock()
        self.route: RequestRoute | None = RequestRoute(("pre", "dec"), ("dec",), 2)
        self.other_routes: list[RequestRoute] = []
        servers = {"pre": ModelServer(prefill.url, "m", ""), "dec": ModelServer(decode.url, "m", "", is_decode=True)}
        context = create_context(
            http,
            clock=self.clock,
            list_servers=lambda group: [servers[group]] if group in servers else [],
            list_prefill_servers=lambda _: [servers["pre"]],
        )
        context.shared[RouterContext] = RouterContext(lambda: [self.route, *self.other_routes] if self.route else [])
        params = {"url": router.url, "model": "m", "key": "", "idle_s": 10.0, "answer_s": 5.0}
        self.check = create_check(
            "router",
            CheckSpec("completion", period_s=1.0, timeout_s=40.0, failure_threshold=2, params=params),
            context,
        )

    async def run(self, seconds: int) -> list[CheckResult]:
        """One probe in each second."""
        results = []
        for _ in range(seconds):
            results.append(await self.check.probe(RANK))
            self.clock.now += 1
        return results


@pytest_asyncio.fixture
async def service(http, serve, monkeypatch):
    """The test's clock alone decides what is late."""
    servers = [Server(ANSWER) for _ in range(3)]
    for server in servers:
        server.url = await serve(web.route("*", "/{path:.*}", server.handle))
    for name, value in (("ANSWER_WAIT_S", 60.0), ("READ_TIMEOUT_S", 60.0), ("WORK_WINDOW_S", 0.0)):
        monkeypatch.setattr(router_completion, name, value)
    found = Service(http, *servers)
    yield found
    await found.check.close()


def silence(service: Service, monkeypatch) -> None:
    service.router.status = None
    monkeypatch.setattr(router_completion, "ANSWER_WAIT_S", 0.0)


def is_confirmed(result: CheckResult) -> bool:
    return result.status is FAIL and "confirmed" in result.measurements


async def test_a_working_service_gets_one_request_in_each_period(service):
    assert {result.status for result in await service.run(25)} == {OK}
    assert len(service.router.requests) == 3
    assert not service.decode.samples


@pytest.mark.parametrize(("status", "body"), [(200, None), (200, {"choices": []}), (500, {"error": "no"})])
async def test_a_failure_is_confirmed_at_once_and_then_tested_rarely(service, status, body):
    service.router.status, service.router.body = status, body
    results = await service.run(60)
    assert [is_confirmed(result) for result in results[:3]] == [False, True, True]
    assert (len(service.router.requests), len(service.decode.requests)) == (3, 1)


@pytest.mark.parametrize("status", [400, 401, 429])
async def test_a_rejected_request_is_no_failure(service, status):
    service.router.status = status
    assert {(result.status, result.measurements["refused"]) for result in await service.run(25)} == {(UNKNOWN, 1)}


@pytest.mark.parametrize(("status", "load", "fails"), [(503, 1, False), (503, 0, True), (500, 1, True)])
async def test_an_overload_excuses_a_test_that_full_ranks_reject(service, status, load, fails):
    service.route = replace(service.route, is_overloaded=True)
    service.router.status = status
    service.decode.load = load
    assert any(map(is_confirmed, await service.run(25))) == fails


@pytest.mark.parametrize("status", [503, 500, 200])
async def test_a_busy_relay_excuses_no_wrong_response(service, status):
    service.route = replace(service.route, is_relay_busy=True)
    service.router.status, service.router.body = status, None
    assert any(map(is_confirmed, await service.run(25)))


async def test_silence_is_excused_only_while_the_relay_is_busy(service, monkeypatch):
    silence(service, monkeypatch)
    service.route = replace(service.route, is_relay_busy=True)
    assert FAIL not in {result.status for result in await service.run(70)}
    service.route = replace(service.route, is_relay_busy=False)
    assert any(map(is_confirmed, await service.run(13)))


async def test_silence_with_idle_ranks_is_confirmed_after_two_timeouts(service, monkeypatch):
    silence(service, monkeypatch)
    results = await service.run(13)
    assert [second for second, result in enumerate(results) if result.status is FAIL] == [5, 11, 12]
    assert is_confirmed(results[11])
    assert "ranks_answer" in results[12].measurements


@pytest.mark.parametrize(
    ("rank", "state", "expected"),
    [
        ("decode", {"rates": {"generation_tokens_total": 9}}, OK),
        ("prefill", {"rates": {"estimated_flops_per_gpu_total": 9}, "waiting": 3}, OK),
        ("prefill", {"rates": {"estimated_flops_per_gpu_total": 9}}, UNKNOWN),
        ("decode", {}, UNKNOWN),
    ],
)
async def test_silence_is_no_failure_while_a_rank_has_requests(service, monkeypatch, rank, state, expected):
    silence(service, monkeypatch)
    vars(getattr(service, rank)).update(state, load=1)
    results = await service.run(70)
    assert FAIL not in {result.status for result in results}
    assert results[-1].status is expected
    assert len(service.router.requests) <= 2


@pytest.mark.parametrize(
    ("rates", "expected"),
    [({"generation_tokens_total": 9}, OK), ({"generation_tokens_total": 1, "request_success_total": 1}, FAIL)],
    ids=["clients", "canaries"],
)
async def test_an_error_is_excused_only_by_work_for_clients(service, rates, expected):
    service.router.status, service.decode.load, service.decode.rates = 503, 5, rates
    assert (await service.run(8))[-1].status is expected


@pytest.mark.parametrize(("status", "load", "expected"), [(503, 5, UNKNOWN), (503, 0, FAIL), (500, 5, FAIL)])
async def test_without_metrics_a_full_queue_is_no_failure(service, status, load, expected):
    service.router.status, service.decode.load = status, load
    service.decode.metrics_status = 500
    assert (await service.run(8))[-1].status is expected


async def test_a_short_answer_to_another_check_does_not_end_a_failure(service):
    service.router.status = 500
    await service.run(30)
    service.decode.load, service.decode.rates = 1, {"generation_tokens_total": 9}
    results = await service.run(4)
    service.decode.load = 0
    assert all(map(is_confirmed, results + await service.run(4)))
    assert service.decode.samples


@pytest.mark.parametrize(
    ("status", "place", "expected"),
    [(200, PLACE, {"ranks_answer"}), (500, PLACE, {"ranks_fail"}), (500, {"do_remote_prefill": True}, set())],
)
async def test_decode_is_asked_directly_and_only_through_prefill(service, status, place, expected):
    service.router.status, service.decode.status = 500, status
    service.prefill.body = create_answer(place)
    found = set((await service.run(3))[-1].measurements)
    assert found == {"route", "confirmed", "narrowed", "just_narrowed", *expected}
    assert all(request["kv_transfer_params"] == PLACE for request in service.decode.requests)


@pytest.mark.parametrize("full", ["prefill", "decode"])
async def test_a_full_queue_is_left_to_the_checks_of_its_rank(service, full):
    service.router.status, service.prefill.body = 503, ANSWER
    getattr(service, full).status = 503
    results = await service.run(6)
    assert getattr(service, full).requests
    assert not any("narrowed" in result.measurements for result in results)


async def test_no_direct_request_is_sent_while_clients_succeed(service):
    service.router.status, service.route = 500, replace(service.route, clients_succeed=True)
    assert "narrowed" not in (await service.run(5))[-1].measurements
    assert not service.prefill.requests


async def test_nothing_is_sent_during_a_restart_and_a_new_test_follows_it(service):
    service.router.status, route = 500, service.route
    await service.run(3)
    service.route = None
    assert {result.status for result in await service.run(60)} == {UNKNOWN}
    assert len(service.router.requests) == 2
    service.route = replace(route, generation=3)
    assert (await service.run(1))[0].measurements == {"route": 3}
    assert len(service.router.requests) == 3


@pytest.mark.parametrize(("follows_groups", "model"), [(False, "other"), (True, "m")])
async def test_the_test_asks_for_the_model_that_serves(service: Service, follows_groups, model) -> None:
    service.check.params["follows_groups"] = follows_groups
    service.check.params["groups"] = {"dec": {"url": service.router.url, "model": "other", "key": ""}}
    await service.run(1)
    assert [request["model"] for request in service.router.requests] == [model]


async def test_a_relay_is_tested_with_the_key_that_the_group_has_now(service: Service, serve) -> None:
    async def demand_key(request: web.Request) -> web.Response:
        return web.json_response(ANSWER, status=200 if request.headers["Authorization"] == "Bearer new" else 401)

    url = await serve(web.route("*", "/{path:.*}", demand_key))
    service.check.params.update(follows_groups=True, groups={"dec": {"url": url, "model": "m", "key": "old"}})
    service.check.context.shared[RouterContext] = RouterContext(lambda: [service.route], get_api_key=lambda _: "new")
    assert [result.status for result in await service.run(1)] == [OK]


async def test_each_further_model_is_tested_and_a_failure_names_its_groups(service: Service, serve) -> None:
    routers = {"dec": service.router, "b": Server(ANSWER), "c": Server(ANSWER, status=500)}
    for name in "bc":
        routers[name].url = await serve(web.route("*", "/{path:.*}", routers[name].handle))
    groups = {name: {"url": router.url, "model": name, "key": ""} for name, router in routers.items()}
    spec = replace(service.check.spec, name="models", params={**service.check.params, "groups": groups})
    service.check = create_check("router", spec, service.check.context)
    service.other_routes = [RequestRoute((name,), (name,), 1) for name in "bc"]
    results = await service.run(25)
    assert {(result.status, result.detail[:3]) for result in results} == {(FAIL, "c: ")}
    assert [request["model"] for request in routers["b"].requests] == ["b"] * 3
    assert not service.router.requests
    for _ in "cb":
        service.other_routes.pop()
        assert {result.status for result in await service.run(2)} == {OK}


@pytest.mark.parametrize(("lacks_group", "expected"), [(True, OK), (False, FAIL)])
async def test_a_starting_router_may_answer_503_while_a_group_is_missing(http, serve, lacks_group, expected) -> None:
    url = await serve(web.route("*", "/{path:.*}", Server(ANSWER, status=503).handle))
    context = create_context(http)
    context.shared[RouterContext] = RouterContext(lacks_group=lambda: lacks_group)
    check = create_check("router", CheckSpec("health", period_s=1.0, timeout_s=60.0, params={"url": url}), context)
    assert (await check.probe(replace(RANK, is_ready=False))).status is expected

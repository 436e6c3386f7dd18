"""Test the service through the router. Only a valid body is a success: the sample proxy answers 200 if decode fails.

A request that waits is followed over several probes. Its timeout runs only while no rank has a request: otherwise it
may be in a queue, and the rank's own checks decide whether that moves. The same holds for a busy relay.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest

import aiohttp

from yrnode.model.check_params import RouterTestParams
from yrnode.model.check_result import NOT_TESTED, CheckResult, CheckStatus, fail, not_tested, ok, unknown
from yrnode.model.escalation import RequestRoute
from yrnode.model.message import Message, join_messages
from yrnode.model.spec import CheckSpec
from yrnode.model.text import join_names
from yrnode.policy.routing.escalation import CLIENT_WINDOW_S
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client import completion, decode_tests
from yrnode.programs.vllm.client.completion import MIN_ONE_TOKEN, ModelServer
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, count_unfinished_requests, read_engines, read_load
from yrnode.util.timing import run_with_timeout

ANSWER_WAIT_S = 0.5
"""A probe waits for the answer for this long, and then looks at the ranks."""
READ_TIMEOUT_S = 2.0
WORK_WINDOW_S = 0.5
MAX_WAIT_S = 60.0
"""A request that has been in a queue for this long is withdrawn."""
DIRECT_TIMEOUT_S = 10.0
PROBE_TIMEOUT_S = 2 * decode_tests.ATTEMPTS * DIRECT_TIMEOUT_S
MAX_FAILING_PERIOD_S = 30.0
"""A longer period of the cluster file must not delay the end of a failure."""
QUEUED_FACTOR = 8
"""A test that got no place is repeated so many times as often, unless it may hold a block of prefill."""
FAILING_PERIODS = 3
"""How many periods pass between two tests that fail with prefill and decode. Each may hold a block of prefill for
minutes."""
_WORST_FIRST = (CheckStatus.FAIL, CheckStatus.UNKNOWN, CheckStatus.OK)


@dataclass(frozen=True)
class RouterContext:
    list_routes: Callable[[], Sequence[RequestRoute]] = tuple
    """What a request through this node's router can reach, for each model that serves."""
    lacks_group: Callable[[], bool] = lambda: False
    """Whether a group behind the router is not ready."""
    get_api_key: Callable[[str], str] = lambda _: ""
    """The key that a group runs with, if it is known."""


class RouterCompletionCheck(Check):
    """Sends a completion through the router. Measurements: those of `completion` in `Measurements`, and `refused`."""

    params: RouterTestParams

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._ranks = context.get_shared(RankContext)
        self._router = completion.create_server(self.params)
        self._route: RequestRoute | None = None
        self._request: asyncio.Task[CheckResult] | None = None
        self._reset()

    def _reset(self) -> None:
        self._withdraw_request()
        self._last = unknown(Message("no response yet", "尚无响应"))
        self._direct: CheckResult | None = None
        self._failures = 0
        self._working_since: float | None = None
        self._due_at = self._direct_at = self._sent_at = self._sampled_at = self._silent_s = 0.0

    def _withdraw_request(self) -> None:
        if self._request is not None:
            self._request.cancel()
        self._request = None

    async def close(self) -> None:
        self._withdraw_request()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        routes = self.context.get_shared(RouterContext).list_routes()
        return await self.test_route(routes[0] if routes else None)

    async def test_route(self, route: RequestRoute | None) -> CheckResult:
        if route != self._route:
            self._route = route
            self._select_model(route)
            self._reset()
        if route is None:
            return unknown(
                Message(
                    "{}the router or a group that it needs is not ready", "{}路由或其依赖的组尚未就绪", NOT_TESTED
                )
            )
        is_new = await self._test_service(route)
        if self._failures and not is_new and not self._is_confirmed:
            # A repeated failure would count as another one.
            return unknown(Message("{}; testing again", "{}；正在重新测试", self._last.detail))
        return self._build_result(route)

    def _select_model(self, route: RequestRoute | None) -> None:
        params = self.params.get("groups", {}).get(route.answering[0]) if route and route.answering else None
        if route is None or params is None:
            return
        server = completion.create_server(params)
        if self.params.get("follows_groups") and (ranks := self._ranks.list_servers(route.answering[0])):
            key = self.context.get_shared(RouterContext).get_api_key(route.answering[0])
            # A test for the previous name would wait in vain while the last group with that name is drained.
            server = replace(server, model=ranks[0].model or server.model, key=key or server.key)
        if server != self._router:
            self._router = server

    @property
    def _is_confirmed(self) -> bool:
        return self._failures >= self.spec.failure_threshold

    async def _test_service(self, route: RequestRoute) -> bool:
        """Take the next step of the test. Return whether there is a new result."""
        if self._is_confirmed and self._direct is None and not route.clients_succeed:
            self._direct = await self._test_ranks(route)
            self._direct_at = self.get_time()
            return False
        if self._request is None:
            if self.get_time() < self._due_at:
                return False
            prompt = completion.create_short_prompt(**MIN_ONE_TOKEN)
            sending = completion.probe_server(self.context.http, self._router, prompt, by_router=True)
            self._request = asyncio.create_task(sending)
            self._sent_at = self._sampled_at = self.get_time()
            self._silent_s = 0.0
        await asyncio.wait([self._request], timeout=ANSWER_WAIT_S)
        if self._request.done():
            request = self._request
            self._request = None
            result = await self._evaluate_answer(request.result(), route)
        else:
            result = await self._evaluate_wait(route)
        if result is not None:
            self._save_result(result, route)
        return result is not None

    async def _evaluate_answer(self, result: CheckResult, route: RequestRoute) -> CheckResult | None:
        """Evaluate the response to the test.

        A router or a rank with a full queue answers with an error. None while that is not decided.
        """
        busy = await self._find_busy_rank(route) if result.status is CheckStatus.FAIL else None
        if busy and route.is_overloaded and "unavailable" in result.measurements:
            return not_tested(
                Message(
                    "the ranks are overloaded; the test request was not admitted ({})",
                    "rank 过载；测试请求未被接纳（{}）",
                    result.detail,
                ),
                queued=1,
            )
        if await self._works_for_clients(busy):
            return self._excuse(
                Message("the test request was not admitted ({})", "测试请求未被接纳（{}）", result.detail)
            )
        self._working_since = None
        if busy and "unavailable" in result.measurements and await self._may_hide_queue(busy):
            detail = Message(
                "the test request was not admitted ({}), and {} has requests, but no metrics",
                "测试请求未被接纳（{}），且 {} 有请求但没有指标",
                result.detail,
                busy.url,
            )
            return unknown(detail, no_verdict=1)
        return result

    def _excuse(self, detail: str) -> CheckResult | None:
        """Report the test as queued behind clients, or return None.

        The work must last for the timeout, because other checks also make a rank generate for a moment.
        """
        self._working_since = self._working_since or self.get_time()
        is_lasting = self.get_time() - self._working_since >= self.params["answer_s"]
        return (
            not_tested(Message("the ranks are serving clients; {}", "rank 正在处理客户端请求；{}", detail), queued=1)
            if is_lasting
            else None
        )

    async def _evaluate_wait(self, route: RequestRoute) -> CheckResult | None:
        """Return the result for a request that still waits, or None while the wait shows nothing new."""
        busy = await self._find_busy_rank(route)
        now = self.get_time()
        timeout_s = self.params["answer_s"]
        self._silent_s += 0.0 if busy or route.is_relay_busy else now - self._sampled_at
        self._sampled_at = now
        waited_s = now - self._sent_at
        if self._request is None or self._request.done() or waited_s < timeout_s:
            return None
        if self._silent_s >= timeout_s:
            self._withdraw_request()
            self._working_since = None
            return fail(
                Message(
                    "completion: no response within {:g} s, and no rank has the request",
                    "补全测试：{:g} 秒内无响应，且没有 rank 收到该请求",
                    timeout_s,
                )
            )
        if waited_s >= MAX_WAIT_S:
            self._withdraw_request()
        if route.is_relay_busy:
            return not_tested(
                Message(
                    "the relay is overloaded; the test has waited for {:.0f} s",
                    "中继过载；测试请求已等待 {:.0f} 秒",
                    waited_s,
                ),
                queued=1,
            )
        if await self._works_for_clients(busy):
            return self._excuse(Message("the test has waited for {:.0f} s", "测试请求已等待 {:.0f} 秒", waited_s))
        self._working_since = None
        if busy is None or self._failures:
            return None
        return unknown(
            Message(
                "the test has waited for {:.0f} s, while {} has requests",
                "测试请求已等待 {:.0f} 秒，其间 {} 仍有请求",
                waited_s,
                busy.url,
            )
        )

    def _save_result(self, result: CheckResult, route: RequestRoute) -> None:
        if result.status is CheckStatus.FAIL:
            self._failures += 1
            if self._direct is not None and "unavailable" in self._direct.measurements:
                self._direct = None
        elif result.status is CheckStatus.OK or result.measurements.get("refused"):
            self._failures = 0
            self._direct = None
        self._last = result
        interval_s = self.params["idle_s"]
        if self._is_confirmed:
            interval_s = min(interval_s, MAX_FAILING_PERIOD_S)
            self._due_at = self.get_time() + interval_s * (1 if route.answering == route.groups else FAILING_PERIODS)
        elif "queued" in result.measurements and route.answering == route.groups:
            # The ranks may only be finishing what they got before the router failed.
            self._due_at = self.get_time() + interval_s / QUEUED_FACTOR
        else:
            self._due_at = 0.0 if self._failures else self._sent_at + interval_s

    def _build_result(self, route: RequestRoute) -> CheckResult:
        measurements = self._last.measurements.copy()
        detail = self._last.detail
        measurements["route"] = route.generation
        if self._is_confirmed:
            measurements["confirmed"] = 1
        if self._direct is not None and "unavailable" not in self._direct.measurements:
            measurements["narrowed"] = 1
            if self.get_time() - self._direct_at < CLIENT_WINDOW_S:
                measurements["just_narrowed"] = 1
            measurements.update(self._direct.measurements)
            detail = Message("{}; {}", "{}；{}", detail, self._direct.detail)
        return replace(self._last, detail=detail, measurements=measurements)

    async def _find_busy_rank(self, route: RequestRoute) -> ModelServer | None:
        """Find the first rank that has a request, or may have one. Those that give the answers come first."""
        for group in dict.fromkeys((*route.answering, *route.groups)):
            for server in self._ranks.list_servers(group):
                if await count_unfinished_requests(self.context.http, server.url, READ_TIMEOUT_S) != 0:
                    return server
        return None

    async def _works_for_clients(self, server: ModelServer | None) -> bool:
        """Whether it generates longer answers than those of tests and of prefill, or works through a queue."""
        if server is None:
            return False
        try:
            [before] = await read_engines(self.context.http, server.url, (), READ_TIMEOUT_S)
            await asyncio.sleep(WORK_WINDOW_S)
            [after] = await read_engines(self.context.http, server.url, (), READ_TIMEOUT_S)
        except READ_ERRORS:
            return False
        has_queue = all(sample.waiting > sample.deferred for sample in (before, after))
        generates = after.tokens - before.tokens > after.successes - before.successes
        return generates or (has_queue and after.has_computed_since(before))

    async def _may_hide_queue(self, server: ModelServer) -> bool:
        """Whether it has requests, but no metrics that show whether they move."""
        load = None
        with contextlib.suppress(*READ_ERRORS):
            load = await run_with_timeout(read_load(self.context.http, server.url), READ_TIMEOUT_S)
            [sample] = await read_engines(self.context.http, server.url, (), READ_TIMEOUT_S)
            if sample.has_metrics:
                return False
        return bool(load)

    async def _test_ranks(self, route: RequestRoute) -> CheckResult:
        """Send a request past the router to one rank of each group that answers. Decode gets it through prefill."""
        results = await asyncio.gather(*map(self._test_group, route.answering))
        found = join_messages(
            ", ",
            (
                Message("{}: {}", "{}：{}", name, result.detail)
                for name, result in zip(route.answering, results, strict=True)
            ),
        )
        statuses = {result.status for result in results}
        pairs = zip(route.answering, results, strict=True)
        # A replica that answers must keep running. The checks of another one see what this test has seen.
        if answered := [name for name, result in pairs if result.status is CheckStatus.OK]:
            return ok(
                Message("without the router, {} responded", "绕过路由时，{} 有响应", join_names(answered)),
                ranks_answer=1,
            )
        if any("unavailable" in result.measurements for result in results):
            # The checks of the ranks know whether their queues move.
            return unknown(Message("without the router, {}", "绕过路由时，{}", found), unavailable=1)
        if statuses == {CheckStatus.FAIL}:
            return fail(Message("also without the router, {}", "绕过路由时同样失败，{}", found), ranks_fail=1)
        return unknown(Message("without the router, {}", "绕过路由时，{}", found))

    async def _test_group(self, group: str) -> CheckResult:
        servers = self._ranks.list_servers(group)
        prefill = self._ranks.list_prefill_servers(group)
        if not servers:
            return unknown(Message("{}no rank is ready", "{}没有就绪的 rank", NOT_TESTED))
        server = servers[0].with_default_key(self._router)
        request = decode_tests.send_test_request(self.context.http, server, prefill, DIRECT_TIMEOUT_S)
        try:
            return await run_with_timeout(request, PROBE_TIMEOUT_S - DIRECT_TIMEOUT_S)
        except asyncio.TimeoutError:
            return fail(Message("no response", "无响应"), unavailable=1)
        except aiohttp.ClientError as e:
            return classify_request_error(e, describe_request_error(e))


class OtherModelsCheck(Check):
    """Tests the further models of a router; `completion` tests the first one that serves.

    It only reports, because a restart of the router would interrupt the models that work.
    """

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._tests: list[RouterCompletionCheck] = []

    async def probe(self, subject: CheckSubject) -> CheckResult:
        routes = self.context.get_shared(RouterContext).list_routes()[1:]
        while len(self._tests) < len(routes):
            self._tests.append(RouterCompletionCheck(self.spec, self.context))
        # A test without a route withdraws its request.
        results = await asyncio.gather(*(test.test_route(route) for test, route in zip_longest(self._tests, routes)))
        named = (
            replace(result, detail=Message("{}: {}", "{}：{}", join_names(route.answering), result.detail))
            for route, result in zip(routes, results, strict=False)
        )
        worst = min(named, key=lambda result: (_WORST_FIRST.index(result.status), result.is_tested), default=None)
        return worst or not_tested(Message("no further model serves", "没有其他模型在提供服务"))

    async def close(self) -> None:
        for test in self._tests:
            await test.close()

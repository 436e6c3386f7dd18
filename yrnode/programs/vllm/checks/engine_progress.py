"""Measure whether the engine of a rank works while it has requests, and whether those of clients succeed."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from dataclasses import replace
from pathlib import Path

from yrnode.model.check_params import ProgressParams
from yrnode.model.check_result import CheckResult, Measurements, fail, ok, unknown
from yrnode.model.json_text import decode_body
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.policy.ranks import stall_limit
from yrnode.policy.ranks.stall_limit import FULL_CACHE
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.long_copies import CopyHistory, read_copies
from yrnode.programs.vllm.checks.per_engine import select_worst_result
from yrnode.programs.vllm.checks.rank_check import RankCheck, RankContext
from yrnode.programs.vllm.checks.stalled_requests import (
    StallHistory,
    StallLimits,
    compute_request_limits,
    exchange_stall_files,
)
from yrnode.programs.vllm.checks.traffic_meter import TrafficMeter, parse_latencies
from yrnode.programs.vllm.client import cache_counters
from yrnode.programs.vllm.client.completion import describe_response
from yrnode.programs.vllm.client.engine_metrics import (
    READ_ERRORS,
    EngineSample,
    distribute_load,
    may_be_before,
    parse_metrics_by_engine,
    read_engines,
    read_load,
)
from yrnode.programs.vllm.client.server_kinds import FORM_ERRORS
from yrnode.store.http_responses import MAX_PAGE_BYTES
from yrnode.util.threads import Lane, wait_until_done
from yrnode.util.timing import run_with_timeout

OVERTAKEN_PERIODS = 30
CLIENT_ERRORS = 5
"""Fewer failed requests may be faulty themselves."""
IDLE_SAMPLE_PERIOD_S = 10.0
"""How often the metrics of an idle rank are read. Short requests may come and go between two probes."""
LATE_SAMPLE_S = 60.0
"""An overloaded API server answers late, so sampling continues beyond its probe, for up to this time."""
WAIT_SHARE = 0.8
"""The share of the check's timeout in which it waits. The rest is for its result."""
FILES_SHARE = 0.1
"""The share of the check's timeout for the files in the rank's run directory."""
UNREADABLE = Message("cannot read the server's metrics", "无法读取服务端指标")
SERVERS_AT_ONCE = 16
READ_TIMEOUT_S = 2.0
VARIABLE_IGNORED_SINCE = "0.30.0"
REJECTIONS_COUNTED_SINCE = "0.26.0"
"""An earlier server may count an invalid request as 5xx, although the client gets status 400."""


class EngineProgressCheck(RankCheck):
    """Measures whether a rank's engines make progress.

    Several engines are evaluated separately. The policy decides by its measurements.
    """

    params: ProgressParams
    _sampling: asyncio.Task[None] | None = None
    _metrics_read_at = -math.inf
    _metrics_error = ""
    _was_busy = True
    _errors_may_be_rejections = True

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._ranks = self.params.get("ranks", ())
        self._full_ranks = FullRanks(context, self.params)
        self._stalls = StallHistory()
        self._copies = [CopyHistory() for _ in self._ranks or (None,)]
        self._copies_lane = Lane()
        self._meters = [TrafficMeter() for _ in self._ranks or (None,)]

    async def probe(self, subject: CheckSubject) -> CheckResult:
        activities = self.list_engines(subject)
        self._configure(activities)
        error = await self._await_sample(subject, activities)
        await asyncio.gather(self._read_copies(activities), self._read_stalls(activities))
        now = self.get_time()
        results = [self._evaluate(activity, error, now) for activity in activities]
        weights = [(activity.get_stalled_s(now), activity.get_requests_stalled_s(now)) for activity in activities]
        worst = select_worst_result(self._ranks, results, weights)
        worst = self._stalls.extend_result(worst, activities, now)
        flags = Measurements()
        if any(now - a.worked_at < a.stall_threshold_s for a in activities):
            flags["works"] = 1
        if any(map(CopyHistory.holds_up_group, self._copies, activities)):
            flags["holds_up_group"] = 1
        if any(a.do_clients_succeed(now) for a in activities):
            flags["clients_succeed"] = 1
        if self._metrics_error and subject.is_ready and not error:
            flags["no_verdict"] = 1
            worst = replace(
                worst,
                detail=Message(
                    "{}; for the cause: yrnode logs {}",
                    "{}；查看原因：yrnode logs {}",
                    worst.detail,
                    subject.component,
                ),
            )
        return replace(worst, measurements={**worst.measurements, **flags})

    def _configure(self, activities: list[EngineActivity]) -> None:
        router = self.shared.find_router(self.params["group"])
        router_tests = len(router.all_nodes) * (2 if router.sends_requests_twice else 1) if router else 1
        for activity in activities:
            activity.stall_threshold_s = stall_limit.STALL_PERIODS * self.spec.period_s
            activity.tests.ledger.router.set_rate(router_tests, self.params.get("router_period_s", math.inf))
        if len(activities) == 1:
            self.shared.owners[self.params["url"]] = activities[0].tests

    async def _await_sample(self, subject: CheckSubject, activities: list[EngineActivity]) -> str:
        """Return why the server has not answered, or an empty string."""
        began_at = self.get_time()
        if self._sampling is None:
            self._sampling = asyncio.create_task(run_with_timeout(self._read(subject, activities), LATE_SAMPLE_S))
        sampling = self._sampling
        half_s = WAIT_SHARE * self.spec.timeout_s / 2
        await asyncio.wait([sampling], timeout=half_s)
        try:
            if not sampling.done():
                await self._await_late_sample(sampling, activities, half_s)
            if sampling.done():
                self._sampling = None
                sampling.result()
        except READ_ERRORS as e:
            for activity in activities:
                activity.is_silent = isinstance(e, asyncio.TimeoutError)
                activity.record_demand(0, 0, began_at, is_known=False)
            return Message("{}: {}", "{}：{}", UNREADABLE, describe_request_error(e))
        return ""

    async def _await_late_sample(
        self, sampling: asyncio.Task[None], activities: list[EngineActivity], timeout_s: float
    ) -> None:
        """Wait for metrics that are late.

        A server that answers another request meanwhile only lacks its metrics. Raises one of READ_ERRORS.
        """
        request = run_with_timeout(self._read_load(), timeout_s)
        load, _ = await asyncio.gather(request, asyncio.wait([sampling], timeout=timeout_s), return_exceptions=True)
        if sampling.done():
            return
        if isinstance(load, BaseException):
            raise load
        self._record_missing_metrics(activities, Message("no response in time", "响应超时"))
        self._record_demand(activities, load if self.params["load"] else None, None)

    async def _read(self, subject: CheckSubject, activities: list[EngineActivity]) -> None:
        http = self.context.http
        url = self.params["url"]
        for activity in activities:
            activity.tests.ledger.begin_sample()
        load = await self._read_load() if self.params["load"] else None
        is_busy = load != 0 or not subject.is_ready or any(a.canary_fails or a.client_errors for a in activities)
        is_due = is_busy or self._was_busy or self.get_time() - self._metrics_read_at >= IDLE_SAMPLE_PERIOD_S
        page, samples = await self._read_metrics(activities) if is_due else (b"", None)
        if is_due and samples is None and self.params["load"]:
            # The failure may have taken long, and the load is now the only sign of a queue.
            load = await self._read_load()
        self._was_busy, now = is_busy, self.get_time()
        self._record_demand(activities, load, samples)
        if is_due:
            self._metrics_read_at = now
            self._record_figures(subject, activities, page)
        if any(activity.client_errors >= CLIENT_ERRORS for activity in activities):
            self._errors_may_be_rejections = await may_be_before(http, url, REJECTIONS_COUNTED_SINCE)
        starved = [activity for activity in activities if _may_wait_for_full_rank(activity, now)]
        if starved and await self._full_ranks.is_any_working():
            for activity in starved:
                activity.record_client_work(self.get_time())

    async def _read_load(self) -> int | None:
        try:
            return await read_load(self.context.http, self.params["url"])
        except FORM_ERRORS:
            return None

    async def _read_metrics(self, activities: list[EngineActivity]) -> tuple[bytes, list[EngineSample] | None]:
        """Record the samples, and return them with their page."""
        request = send_request(self.context.http, "GET", f"{self.params['url']}/metrics", MAX_PAGE_BYTES)
        try:
            status, page = await run_with_timeout(request, WAIT_SHARE * LATE_SAMPLE_S)
            if status != 200:
                raise ValueError(describe_response(status, decode_body(page)))
            samples = parse_metrics_by_engine(page, self._ranks)
        except READ_ERRORS as e:
            self._record_missing_metrics(activities, describe_request_error(e))
            return b"", None
        for activity, sample in zip(activities, samples, strict=True):
            activity.record_sample(sample, self.get_time())
        is_as_expected = self.params.get("without_stats") or all(sample.has_metrics for sample in samples)
        self._metrics_error = (
            ""
            if is_as_expected
            else Message("{}: the page has no engine metrics", "{}：页面中没有引擎指标", UNREADABLE)
        )
        return page, samples

    def _record_missing_metrics(self, activities: list[EngineActivity], reason: str) -> None:
        self._metrics_error = Message("{}: {}", "{}：{}", UNREADABLE, reason)
        for activity in activities:
            activity.lacks_metrics = True

    def _record_demand(
        self, activities: list[EngineActivity], load: int | None, samples: list[EngineSample] | None
    ) -> None:
        now = self.get_time()
        samples = samples or [EngineSample()] * len(activities)
        loads = distribute_load(load, [sample.unfinished for sample in samples])
        for activity, in_flight, sample in zip(activities, loads, samples, strict=True):
            activity.is_silent = False
            activity.record_demand(in_flight, sample.unfinished, now, is_known=load is not None)
            # A request may also wait in the API server.
            waiting = max(sample.waiting, in_flight - sample.running) if sample.has_metrics else 0
            activity.overtaken.add_sample(waiting, sample.answered_wait_s, now, activity.tests.ledger.in_flight)

    async def _read_copies(self, activities: list[EngineActivity]) -> None:
        if "copies_dir" not in self.params:
            return
        if self.shared.is_held_up_by_other_node(self.params["group"]):
            for activity in activities:
                activity.record_wait(self.get_time())
        sampling = self._copies_lane.submit(read_copies, Path(self.params["copies_dir"]), self._ranks)
        if await wait_until_done(sampling, FILES_SHARE * self.spec.timeout_s):
            for history, copies, activity in zip(self._copies, sampling.result(), activities, strict=True):
                history.add_sample(copies, activity, self.get_time())

    async def _read_stalls(self, activities: list[EngineActivity]) -> None:
        if "run_dir" not in self.params:
            return
        limit_s = max(map(self._compute_limit, activities))
        limits: StallLimits = {}
        if self.spec.triggers_restart:
            limits = compute_request_limits(limit_s, self.params["abort_timeout_s"], self._stalls.loading_s)
        sampling = self.lane.submit(exchange_stall_files, Path(self.params["run_dir"]), limits)
        is_read = await wait_until_done(sampling, FILES_SHARE * self.spec.timeout_s)
        self._stalls.add_report(sampling.result() if is_read else [], limits, activities, self.get_time())

    def _compute_limit(self, activity: EngineActivity) -> float:
        ended_s = self.shared.get_longest_stall_s(self.params["group"])
        return stall_limit.compute_limit(self.params["stall_timeout_s"], max(activity.longest_stall_s, ended_s))

    def _evaluate(self, activity: EngineActivity, error: str, now: float) -> CheckResult:
        sample = activity.sample if activity.sample and not activity.lacks_metrics else EngineSample()
        threshold_s = activity.stall_threshold_s
        stalled_s = activity.get_stalled_s(now)
        stuck_s = activity.get_requests_stalled_s(now)
        limit_s = self._compute_limit(activity)
        activity.stall_limit_s = limit_s
        requests = Message("{} in flight", "{} 个在途请求", activity.client_requests)
        facts = Measurements(stall_limit_s=limit_s, in_flight=activity.client_requests)
        facts |= Measurements(cache_usage=sample.cache_usage, running=sample.running, waiting=sample.waiting)
        no_metrics = self._metrics_error or Message(
            "the server publishes no metrics of its engine", "服务端未提供引擎指标"
        )
        if stalled_s >= threshold_s and activity.may_be_in_step(now) and sample.has_metrics and not error:
            return ok(Message("{}, making progress in slow steps", "{}，处理正常，但单步较慢", requests))
        # Without metrics, only an unanswered canary shows that there is no work.
        if stalled_s >= threshold_s and (sample.has_metrics or activity.missed_canaries or activity.is_silent):
            facts["stalled_s"] = stalled_s
            if activity.may_hide_queue and stalled_s < limit_s:
                facts["queued"] = 1
                return unknown(
                    Message(
                        "{}; restart after {:.0f} s without a successful test request",
                        "{}；若 {:.0f} 秒内没有测试请求成功，将重启",
                        no_metrics,
                        limit_s,
                    ),
                    **facts,
                )
            # A short test that slips through a full KV cache ends the stall, but not the wait of the clients.
            if stuck_s - stalled_s >= threshold_s:
                facts |= Measurements(requests_stalled_s=stuck_s, backlog_s=activity.get_backlog_s(now))
            return fail(
                Message("no progress for {:.0f} s ({})", "已 {:.0f} 秒没有进展（{}）", stalled_s, error or requests),
                **facts,
            )
        if error or (not sample.has_metrics and (activity.client_requests or self._metrics_error)):
            return unknown(error or no_metrics)
        errors_s = activity.last_error_at - activity.first_error_at
        if activity.client_errors >= CLIENT_ERRORS and errors_s >= threshold_s:
            facts["failing_s"] = errors_s
            is_own_fault = activity.engine_error_at >= activity.first_error_at or not self._errors_may_be_rejections
            if is_own_fault and activity.do_clients_succeed(activity.first_error_at):
                facts["succeeded_before"] = 1
            return fail(
                Message(
                    "all requests of clients have failed for {:.0f} s", "客户端请求已持续 {:.0f} 秒全部失败", errors_s
                ),
                **facts,
            )
        if (backlog_s := activity.get_backlog_s(now)) >= threshold_s:
            facts["backlog_s"] = backlog_s
        source = " or ".join(self.params.get("kv_sources", ()))
        waited_s = activity.overtaken.waited_s
        advice = (
            Message("; check the KV transfer from group {}", "；请检查来自组 {} 的 KV 传输", source) if source else ""
        )
        if activity.are_only_tests_answered(now):
            detail = Message(
                "requests stuck for {:.0f} s ({}), but canaries are answered",
                "请求已卡住 {:.0f} 秒（{}），但测试请求正常",
                max(stuck_s, waited_s),
                requests,
            )
            facts["requests_stalled_s"] = stuck_s
            return fail(detail + advice, **facts)
        if waited_s >= OVERTAKEN_PERIODS * self.spec.period_s:
            detail = Message(
                "a request is stuck for at least {:.0f} s ({}), but others are answered",
                "有请求已卡住至少 {:.0f} 秒（{}），但其他请求正常",
                waited_s,
                requests,
            )
            return fail(detail + advice, **facts)
        if activity.lost_retrievals:
            return ok(Message("{}, some make progress", "{}，部分有进展", requests), **facts)
        return ok(Message("{}, making progress", "{}，处理正常", requests) if activity.client_requests else "idle")

    def _record_figures(self, subject: CheckSubject, activities: list[EngineActivity], page: bytes) -> None:
        # Their readers use this clock, which does not stand still while the daemon is stalled.
        now = time.monotonic()
        group = subject.component.rpartition("/")[0]
        names = [f"{group}/{rank}" for rank in self._ranks] or [subject.component]
        # These counters are only displayed and must not change the result.
        with contextlib.suppress(Exception):
            for name, counters in zip(names, cache_counters.parse_cache_counters(page, self._ranks), strict=True):
                if counters is not None:
                    counter_start, counts = counters
                    self.shared.cache_history.add_sample(name, (subject.instance, counter_start), counts, now)
            router = self.shared.find_router(self.params["group"])
            engines = zip(names, self._meters, activities, parse_latencies(page, self._ranks), strict=True)
            is_sent_twice = router is not None and router.sends_requests_twice
            for name, meter, activity, latencies in engines:
                if traffic := meter.measure(activity, latencies, now, is_sent_twice=is_sent_twice):
                    self.shared.traffic.add_sample(self.params["group"], name, traffic)

    async def close(self) -> None:
        self.shared.owners.pop(self.params["url"], None)
        if self._sampling is not None:
            self._sampling.cancel()
            await asyncio.gather(self._sampling, return_exceptions=True)


def _may_wait_for_full_rank(activity: EngineActivity, now: float) -> bool:
    """Whether the requests may be waiting for another rank that is full.

    A full KV cache and a stuck transfer belong to one rank, so the work of others does not explain them.
    """
    sample = activity.sample
    if sample is None or activity.lacks_metrics or activity.get_stalled_s(now) < activity.stall_threshold_s / 2:
        return False
    return sample.waiting > 0 and not sample.running and not sample.deferred and sample.cache_usage < FULL_CACHE


class FullRanks:
    """Finds the full ranks of a group.

    With balance scheduling, no rank admits a request while any rank of the group is full. The requests of a rank are
    then queued, although its own metrics stand still.
    """

    def __init__(self, context: CheckContext, params: ProgressParams) -> None:
        self._context = context
        self._params = params
        self._full: dict[str, list[EngineSample]] = {}
        """By URL: the last samples of servers with a full engine."""
        self._turn = 0

    async def is_any_working(self) -> bool:
        """Whether a full rank has computed since the previous call. Until one is known, the servers take turns."""
        urls = list(self._full)[:1]
        if not urls:
            servers = self._context.get_shared(RankContext).list_group_urls(self._params["group"])
            self._turn = self._turn if self._turn < len(servers) else 0
            urls = list(servers[self._turn : self._turn + SERVERS_AT_ONCE])
            self._turn += SERVERS_AT_ONCE
        samples = dict(zip(urls, await asyncio.gather(*map(self._read, urls)), strict=True))
        before = self._full
        seats = await self._count_seats()
        self._full = {url: engines for url, engines in samples.items() if any(e.running >= seats for e in engines)}
        pairs = (pair for url in before.keys() & self._full for pair in zip(before[url], samples[url], strict=True))
        return any(new.running >= seats and new.has_computed_since(old) for old, new in pairs)

    async def _count_seats(self) -> int:
        is_set = self._params.get("balances_by_variable")
        if is_set and await may_be_before(self._context.http, self._params["url"], VARIABLE_IGNORED_SINCE):
            return 1
        return self._params["seats"]

    async def _read(self, url: str) -> list[EngineSample]:
        try:
            return await read_engines(self._context.http, url, self._params.get("ranks", ()), READ_TIMEOUT_S)
        except READ_ERRORS:
            return []

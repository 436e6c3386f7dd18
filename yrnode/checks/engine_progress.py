"""Check whether the engine of a rank makes progress while it has requests.

The engine publishes its own numbers of requests, and these are wrong while it hangs. Therefore the requests in flight
come from `/load`, which the API server counts, and progress is a change of any metric of the engine.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import aiohttp

from yrnode.checks import cache_counters
from yrnode.checks.cache_counters import get_value, split_by_engine
from yrnode.checks.check_context import Check, CheckContext, CheckTarget
from yrnode.checks.engine_activity import EngineActivity, MetricsFingerprint
from yrnode.checks.http import describe_request_error, read_page
from yrnode.checks.per_engine import select_worst_result
from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.model.spec import CheckSpec
from yrnode.policy import stall_limit
from yrnode.store.http_responses import parse_json
from yrnode.store.http_transport import run_with_timeout

log = logging.getLogger("yrnode.checks")

OVERTAKEN_PERIODS = 30
CACHE_COUNTER_PERIOD_S = 10.0
"""How often the cache counters of an idle rank are read. Short requests may come and go between two probes."""
CACHE_COUNTER_TIMEOUT_S = 2.0
CACHE_COUNTER_MARGIN_S = 0.2
"""The cache counters are read within the check's own timeout, up to so many seconds before its end."""
# The API server counts these when a client disconnects, whatever the engine does.
_API_SERVER_METRICS = (b"vllm:request_", b"vllm:e2e_request_")
_RUNNING, _WAITING = b"vllm:num_requests_running{", b"vllm:num_requests_waiting{"
_GENERATED = b"vllm:generation_tokens_total{"
_ANSWERED_WAIT = b"vllm:time_to_first_token_seconds_sum{"


@dataclass(frozen=True)
class EngineReading:
    """`fingerprint`: None if the engine has no metrics. `answered_wait_s`: the sum of all times to a first token."""

    fingerprint: MetricsFingerprint | None
    running: int
    waiting: int
    answered_wait_s: float

    @property
    def unfinished(self) -> int:
        return self.running + self.waiting


class EngineProgressCheck(Check):
    """params: `url`, `group`, `load` (whether the server counts its load), `stall_timeout_s`, `ranks` (only with
    several engines, which are then evaluated separately), `kv_source` (only for decode ranks: the prefill group).

    Fails after five periods without progress, or if a request is overtaken for thirty. measurements:
    - `stalled_s`: for how long nothing has made progress.
    - `requests_stalled_s`: for how long nothing but canaries has made progress.
    - `backlog_s`: for how long several requests have been unfinished at all times.
    - `stall_limit_s`, `next_stall_limit_s`: see `policy/stall_limit.py`.
    - `in_flight`: the requests of clients during a stall.
    """

    _counters_read_at = -math.inf
    _was_busy = True

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._ranks: tuple[int, ...] = spec.params.get("ranks", ())

    async def probe(self, target: CheckTarget) -> CheckResult:
        deadline = self.get_time() + self.spec.timeout_s - CACHE_COUNTER_MARGIN_S
        targets = [replace(target, engine=rank) for rank in self._ranks] or [target]
        activities = [self.get_activity(t) for t in targets]
        try:
            load = await read_load(self.context.http, self.params["url"]) if self.params["load"] else None
            has_requests = load != 0 or any(a.missed_canaries for a in activities)
            page = await self._read_metrics() if has_requests else b""
            readings = parse_metrics_by_engine(page, self._ranks)
        except (aiohttp.ClientError, asyncio.TimeoutError, ValueError, KeyError, TypeError) as e:
            return unknown(f"cannot read the server's metrics: {describe_request_error(e)}")
        now = self.get_time()
        results = []
        loads = distribute_load(load, [reading.unfinished for reading in readings])
        for activity, in_flight, reading in zip(activities, loads, readings, strict=True):
            activity.stall_threshold_s = stall_limit.STALL_PERIODS * self.spec.period_s
            activity.add_reading(in_flight, reading.fingerprint, now, reading.unfinished)
            # A request may also wait in the API server.
            waiting = max(reading.waiting, in_flight - reading.running)
            activity.overtaken.add_reading(waiting, reading.answered_wait_s, now)
            results.append(self._evaluate(activity, reading.fingerprint is not None, now))
        weights = [(activity.missed_canaries, activity.get_stalled_s(now)) for activity in activities]
        result = select_worst_result(self._ranks, results, weights)
        try:
            await self._record_cache_counters(target, page, now, deadline - now)
        except Exception as e:
            # These counters are only displayed and must not change the result.
            log.debug("%s: cannot read the cache counters: %r", target.component, e)
        return result

    def _evaluate(self, activity: EngineActivity, has_metrics: bool, now: float) -> CheckResult:
        requests = f"{activity.in_flight} in flight"
        if activity.in_flight == 0 and not activity.missed_canaries:
            return ok("idle")
        if not has_metrics:
            return unknown(f"{requests}; the server publishes no metrics of its engine")
        stalled_s, stuck_s = activity.get_stalled_s(now), activity.get_requests_stalled_s(now)
        backlog_s = activity.get_backlog_s(now)
        timeout_s, ended_s = self.params["stall_timeout_s"], self.context.get_longest_stall_s(self.params["group"])
        limit_s = stall_limit.compute_limit(timeout_s, max(activity.longest_stall_s, ended_s))
        if stalled_s >= activity.stall_threshold_s:
            advice = f"restart after {limit_s:.0f} s while the engine uses CPU"
            return fail(
                f"no progress for {stalled_s:.0f} s ({requests}); {advice}",
                stalled_s=stalled_s,
                stall_limit_s=limit_s,
                next_stall_limit_s=stall_limit.compute_limit(timeout_s, limit_s),
                in_flight=activity.client_requests,
            )
        source, waited_s = self.params.get("kv_source"), activity.overtaken.waited_s
        advice = f"; check the KV transfer from group {source}" if source else ""
        if stuck_s >= activity.stall_threshold_s:
            detail = f"requests stuck for {max(stuck_s, waited_s):.0f} s ({requests}), but canaries are answered"
            # A single request that is stuck causes no restart.
            advice = advice or (f"; restart after {limit_s:.0f} s" if backlog_s else "")
            return fail(detail + advice, requests_stalled_s=stuck_s, backlog_s=backlog_s, stall_limit_s=limit_s)
        if waited_s >= OVERTAKEN_PERIODS * self.spec.period_s:
            detail = f"a request is stuck for at least {waited_s:.0f} s ({requests}), but others are answered"
            return fail(detail + advice, backlog_s=backlog_s, stall_limit_s=limit_s)
        if activity.lost_retrievals:
            return ok(f"{requests}, some make progress", backlog_s=backlog_s, stall_limit_s=limit_s)
        return ok(f"{requests}, making progress")

    async def _record_cache_counters(self, target: CheckTarget, page: bytes, now: float, timeout_s: float) -> None:
        """Add the cache counters to the history. An idle rank has no page yet: read one periodically, and once after
        its last request."""
        was_busy, self._was_busy = self._was_busy, bool(page)
        if not page and not was_busy and now - self._counters_read_at < CACHE_COUNTER_PERIOD_S:
            return
        self._counters_read_at = now
        if not page:
            timeout_s = max(0.0, min(CACHE_COUNTER_TIMEOUT_S, timeout_s))
            page = await run_with_timeout(self._read_metrics(), timeout_s)
        group = target.component.rpartition("/")[0]
        names = [f"{group}/{rank}" for rank in self._ranks] or [target.component]
        for name, counters in zip(names, cache_counters.parse_cache_counters(page, self._ranks), strict=True):
            if counters is not None:
                counter_start, counts = counters
                self.context.cache_history.add_sample(name, (target.instance, counter_start), counts, now)

    async def _read_metrics(self) -> bytes:
        return await read_page(self.context.http, f"{self.params['url']}/metrics") or b""


async def read_load(http: aiohttp.ClientSession, url: str) -> int | None:
    """The server's requests in flight, None if it does not count them."""
    page = await read_page(http, f"{url}/load")
    return None if page is None else int(parse_json(page)["server_load"])


async def count_unfinished_requests(http: aiohttp.ClientSession, url: str, timeout_s: float) -> int | None:
    """0 if no process listens there, None if the server does not report the number in time."""
    try:
        return await run_with_timeout(_count_unfinished_requests(http, url), timeout_s)
    except aiohttp.ClientConnectorError as e:
        return 0 if isinstance(e.os_error, ConnectionRefusedError) else None
    except (aiohttp.ClientError, asyncio.TimeoutError, ValueError, KeyError, TypeError):
        return None


async def _count_unfinished_requests(http: aiohttp.ClientSession, url: str) -> int | None:
    """Those that the API server counts, or that the engine runs and queues: the larger number."""
    load = await read_load(http, url) or 0
    metrics = await read_page(http, f"{url}/metrics")
    # A server that does not count its load reports 0.
    return load or None if metrics is None else max(load, parse_engine_metrics(metrics).unfinished)


def parse_engine_metrics(page: bytes) -> EngineReading:
    return parse_metrics_by_engine(page, ())[0]


def parse_metrics_by_engine(page: bytes, ranks: Sequence[int]) -> list[EngineReading]:
    """The reading of each engine, or one of all engines together if `ranks` is empty."""
    lines = [x for x in page.split(b"\n") if x.startswith(b"vllm:") and not x.startswith(_API_SERVER_METRICS)]
    return [_parse_engine(engine) for engine in split_by_engine(lines, ranks)]


def _parse_engine(lines: list[bytes]) -> EngineReading:
    def sum_values(name: bytes) -> float:
        return sum(get_value(x) for x in lines if x.startswith(name))

    tokens = [x for x in lines if b"tokens" in x.partition(b"{")[0]]
    hashes = hash(b"\n".join(lines)), hash(b"\n".join(tokens))
    fingerprint = MetricsFingerprint(*hashes, int(sum_values(_GENERATED))) if lines else None
    running, waiting = int(sum_values(_RUNNING)), int(sum_values(_WAITING))
    return EngineReading(fingerprint, running, waiting, sum_values(_ANSWERED_WAIT))


def distribute_load(load: int | None, reported: Sequence[int]) -> list[int]:
    """Requests in flight at each engine. `load` is the number at the whole server, None if unknown.

    Requests that no engine reports may be at any engine that reports none: a hung one reports old numbers.
    """
    if load is not None and len(reported) == 1:
        return [load]
    unreported = max(0, (load or 0) - sum(reported))
    return [unfinished or unreported for unfinished in reported]

"""Read which requests a rank reports as stalled. It cancels them at their limit, and the relay repeats them once.

Example with a limit of 180 s: three requests stall at 0 s, and are repeated at 180 s. The rank is to blame at 360 s
if different requests have been stalled all the time, and no client has got a response.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

from yrnode.injected.middleware.stalls import LIMITS_FILE, REPORT_PREFIX, Obstacle, StalledRequest
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.json_text import parse_json
from yrnode.model.message import Message
from yrnode.programs.vllm.checks.engine_activity import BACKLOG_REQUESTS, EngineActivity
from yrnode.programs.vllm.spec.rank_packages import read_rank_file, write_rank_file

ATTEMPTS = 2
WORK_FACTOR = 4
"""A request shows no progress during a load or a compilation, and gets so many stall limits."""
GAP_SHARE = 1 / 3
"""A request is remembered for this share of its limit, which bridges the time until its repetition is reported."""
REPORT_DELAY_S = 5.0
"""A rank reports a stalled request within this time."""
MAX_REPORT_AGE_S = 30.0
MAX_REPORTS = 256
MAX_REPORT_BYTES = 1 << 20
NAMED_REQUESTS = 3
StallLimits = Mapping[Obstacle, float]
_OBSTACLES_ZH = {
    Obstacle.FORGOTTEN: "不在调度器中",
    Obstacle.SKIPPED: "已被接纳但未被计算",
    Obstacle.LOST_TRANSFER: "在等待 prefill 已释放的 KV 块",
    Obstacle.TRANSFER: "在等待来自 prefill 的 KV 传输",
    Obstacle.LOAD: "在等待从外部缓存加载",
    Obstacle.GRAMMAR: "在等待语法编译",
}


def compute_request_limits(stall_limit_s: float, connector_timeout_s: float, loading_s: float = 0.0) -> StallLimits:
    """Return how long a request may stall at each obstacle.

    `loading_s`: the time in which loads have advanced, which does not count against a request.
    """
    limits = {obstacle: stall_limit_s * (WORK_FACTOR if obstacle.may_be_work else 1) for obstacle in Obstacle}
    limits[Obstacle.LOAD] += loading_s
    return limits | {Obstacle.TRANSFER: max(stall_limit_s, connector_timeout_s)}


def exchange_stall_files(run_dir: Path, limits: StallLimits) -> list[StalledRequest]:
    """Give the rank its limits, and return what its API servers report. Without limits, it cancels nothing."""
    text = json.dumps({obstacle.name: limit_s for obstacle, limit_s in limits.items()})
    with contextlib.suppress(OSError):
        if read_rank_file(run_dir / LIMITS_FILE) != text.encode():
            write_rank_file(run_dir / LIMITS_FILE, text)
        paths = islice(run_dir.glob(f"{REPORT_PREFIX}*"), MAX_REPORTS)
        return [request for path in paths for request in _read_report(path) if request.obstacle in limits]
    return []


def _read_report(path: Path) -> list[StalledRequest]:
    with contextlib.suppress(ValueError, TypeError, KeyError, OverflowError):
        written_at, rows = parse_json(read_rank_file(path, MAX_REPORT_BYTES) or b"")
        if abs(time.monotonic() - written_at) < MAX_REPORT_AGE_S:
            return [
                StalledRequest(str(fingerprint), str(request_id), Obstacle[obstacle], float(stalled_s))
                for fingerprint, request_id, obstacle, stalled_s, *_ in rows
            ]
    return []


class StallHistory:
    """The reports of one instance, and what they add to the result of its progress check."""

    def __init__(self) -> None:
        self.loading_s = 0.0
        """For how long loads have advanced during the wait of the oldest request that waits for one."""
        self._reported_at = math.inf
        self._requests: list[StalledRequest] = []
        self._limits: StallLimits = {}
        self._recent: dict[tuple[Obstacle, str], float] = {}
        """By obstacle and fingerprint: until when a request is remembered."""
        self._several_since: dict[Obstacle, float] = {}
        self._explained_at = -math.inf
        """When the reported requests last explained the backlog."""
        self._newcomers: set[str] = set()
        """The requests that have stalled after several others, while no client was served."""
        self._demand: dict[int, tuple[float, float]] = {}
        """By engine: since when it has had clients without a long pause, and when it last had one."""

    def add_report(
        self, requests: Sequence[StalledRequest], limits: StallLimits, engines: Sequence[EngineActivity], now: float
    ) -> None:
        self._requests = sorted(requests, key=lambda request: (request.obstacle.may_be_work, -request.stalled_s))
        self._limits = limits
        self._recent = {key: until for key, until in self._recent.items() if now < until}
        for request in requests:
            self._recent[request.obstacle, request.fingerprint] = now + GAP_SHARE * limits[request.obstacle]
        obstacles = [obstacle for obstacle, _ in self._recent]
        shared = [obstacle for obstacle in limits if obstacles.count(obstacle) >= BACKLOG_REQUESTS]
        self._several_since = {obstacle: self._several_since.get(obstacle, now) for obstacle in shared}
        if requests and sum(engine.client_requests for engine in engines) - len(requests) < BACKLOG_REQUESTS:
            self._explained_at = now
        self._record_loading(engines, now)
        self._record_demand(engines, now)
        self._record_newcomers(engines, now)

    def _record_loading(self, engines: Sequence[EngineActivity], now: float) -> None:
        if any(engine.is_loading(now) for engine in engines):
            self.loading_s += max(0.0, now - self._reported_at)
        self._reported_at = now
        waits_s = (request.stalled_s for request in self._requests if request.obstacle is Obstacle.LOAD)
        self.loading_s = min(self.loading_s, max(waits_s, default=0.0))

    def _record_demand(self, engines: Sequence[EngineActivity], now: float) -> None:
        pause_s = GAP_SHARE * min(self._limits.values(), default=0.0)
        self._demand = {index: times for index, times in self._demand.items() if now - times[1] < pause_s}
        for index, engine in enumerate(engines):
            if engine.client_requests:
                since, _ = self._demand.get(index, (now, now))
                self._demand[index] = since, now

    def _record_newcomers(self, engines: Sequence[EngineActivity], now: float) -> None:
        several_s = now - min(self._several_since.values(), default=now)
        lasted_s = min(several_s, self._measure_unserved_s(engines, now))
        if lasted_s < 2 * REPORT_DELAY_S:
            self._newcomers.clear()
        for request in self._requests:
            if REPORT_DELAY_S <= request.stalled_s <= lasted_s - REPORT_DELAY_S:
                self._newcomers.add(request.fingerprint)

    def extend_result(self, result: CheckResult, engines: Sequence[EngineActivity], now: float) -> CheckResult:
        threshold_s = engines[0].stall_threshold_s
        facts = result.measurements.copy()
        if (unreported_s := now - self._explained_at) < facts.get("backlog_s", 0.0):
            facts["unreported_s"] = unreported_s if unreported_s >= max(threshold_s, REPORT_DELAY_S) else 0.0
            if len(self._newcomers) >= BACKLOG_REQUESTS:
                facts["stalls_new_requests"] = 1
        result = replace(result, measurements=facts)
        if result.status is CheckStatus.UNKNOWN or facts.keys() & {"stalled_s", "failing_s"}:
            return result
        for obstacle, since in self._several_since.items():
            lasted_s = min(now - since, self._measure_unserved_s(engines, now))
            if lasted_s >= ATTEMPTS * self._limits[obstacle]:
                facts["stuck_again_s"] = lasted_s
                return replace(
                    result,
                    status=CheckStatus.FAIL,
                    detail=Message("several requests are {}", "多个请求{}", _name_obstacle(obstacle)),
                )
        shown = [request for request in self._requests if request.stalled_s >= threshold_s]
        if result.status is CheckStatus.OK:
            shown = [request for request in shown if not request.obstacle.may_be_work]
        if not shown or facts.get("unreported_s"):
            return result
        return replace(result, status=CheckStatus.FAIL, detail=self._describe(shown))

    def _describe(self, requests: list[StalledRequest]) -> str:
        """Describe the first request, together with the others that have its obstacle."""
        first = requests[0]
        names = [request.request_id for request in requests if request.obstacle is first.obstacle]
        subject = (
            Message("1 request is", "1 个请求")
            if len(names) == 1
            else Message("{} requests are", "{} 个请求", len(names))
        )
        outlook = Message(
            "the relay repeats a request once, after at most {:.0f} s",
            "中继最多在 {:.0f} 秒后重试一次",
            self._limits[first.obstacle],
        )
        oldest = ", ".join(names[:NAMED_REQUESTS])
        return Message(
            "{} {} ({:.0f} s); {}; oldest: {}",
            "{}{}（{:.0f} 秒）；{}；最早的：{}",
            subject,
            _name_obstacle(first.obstacle),
            first.stalled_s,
            outlook,
            oldest,
        )

    def _measure_unserved_s(self, engines: Sequence[EngineActivity], now: float) -> float:
        """Return for how long clients have not been served. A report names no engine, so the worst one counts.

        Earlier work without a response does not count, because a repetition may compute its prompt before it stalls.
        """

        def measure(index: int) -> float:
            engine = engines[index]
            if now - engine.worked_for_clients_at < max(engine.stall_threshold_s, engine.get_step_limit_s(now)):
                return 0.0
            since, _ = self._demand[index]
            return now - max(engine.client_success_at, since)

        return max(map(measure, self._demand), default=0.0)


def _name_obstacle(obstacle: Obstacle) -> str:
    """Add the Chinese form here, because the code inside vLLM imports nothing of the daemon."""
    return Message(obstacle.value, _OBSTACLES_ZH[obstacle])

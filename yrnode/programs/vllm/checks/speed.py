"""Check whether a rank has become several times slower than it was, and than its replicas are."""

from __future__ import annotations

import asyncio
import contextlib
import secrets

from yrnode.model.check_params import SpeedParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok
from yrnode.model.message import Message
from yrnode.policy.ranks import speed
from yrnode.policy.ranks.calibration import Outcome
from yrnode.policy.ranks.speed import SpeedHistory, Timing
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.vllm.checks.answer_probes import AnswerProbe
from yrnode.programs.vllm.checks.answer_requests import STEP_TIMEOUT_FACTOR, ProbingCheck
from yrnode.programs.vllm.client.completion import ModelServer, create_short_prompt
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, read_engines
from yrnode.util.timing import run_with_timeout

TIMED_TOKENS = 8
SLOW_TIMINGS = 10
"""So many in a row must be slow, because a single request may wait for the long prompt of a client."""
HURRY_FACTOR = 6
"""The period is so much shorter while the usual time is not known, and while a slow one is not confirmed."""


class SpeedCheck(ProbingCheck):
    params: SpeedParams
    _last = not_tested(
        Message(
            "no request has been timed yet, which needs metrics and an empty queue",
            "尚未测得请求耗时：需要指标且队列为空",
        )
    )
    _slow_count = 0
    _is_hurried = True

    async def probe(self, subject: CheckSubject) -> CheckResult:
        period_s = self.params["idle_s"] / (HURRY_FACTOR if self._is_hurried else 1)
        if not self.is_due(period_s) or not self.may_send(subject):
            return self._last
        result = self._last
        self._is_hurried = False
        with contextlib.suppress(asyncio.TimeoutError):
            result = await run_with_timeout(
                self._compare_time(subject), STEP_TIMEOUT_FACTOR * self.params["answer_s"]
            )
        return self.save_result(result)

    async def _compare_time(self, subject: CheckSubject) -> CheckResult:
        timing = await self._measure(subject, None)
        if timing is None:
            return self._last
        speeds = self.shared.answer_records.speeds
        command = self.params["command"]
        known_command, history = speeds.get(self.get_engine_name(subject), (command, SpeedHistory()))
        history = history if known_command == command else SpeedHistory()
        usual_s = history.find_usual_time(timing.load)
        detail = Message(
            "a test request took {:.2f} s beside {} others",
            "测试请求耗时 {:.2f} 秒，并发请求 {} 个",
            timing.seconds,
            timing.load,
        )
        detail += "" if usual_s is None else Message(", usually {:.2f} s", "，通常为 {:.2f} 秒", usual_s)
        if usual_s is not None and speed.is_slow(timing.seconds, usual_s):
            self._slow_count += 1
            if self._slow_count < SLOW_TIMINGS:
                self._is_hurried = True
                return ok(detail)
            servers = [server for name in self.params["replicas"] for server in self.shared.list_servers(name)]
            replica = await self._measure(subject, secrets.choice(servers)) if servers else None
            if replica is None or not speed.is_as_slow(replica, timing):
                detail += (
                    Message(", and {:.2f} s on a replica", "，副本上为 {:.2f} 秒", replica.seconds) if replica else ""
                )
                return fail(
                    Message(
                        "responds {:.0f} times slower than usual: {}",
                        "响应耗时是平时的 {:.0f} 倍：{}",
                        timing.seconds / usual_s,
                        detail,
                    )
                )
            detail += Message("; a replica is as slow", "；副本同样缓慢")
        else:
            self._is_hurried = usual_s is None
            self._slow_count = 0
        speeds[self.get_engine_name(subject)] = command, history.add(timing)
        return ok(detail)

    async def _measure(self, subject: CheckSubject, other: ModelServer | None) -> Timing | None:
        """Return None if the time would be that of a queue, or if the request fails."""
        load = await self._read_load(other or self.server)
        if load is None:
            return None
        probe = AnswerProbe(create_short_prompt().text, "", TIMED_TOKENS)
        answer = await self.send_probe(subject, probe, other, ignore_eos=True)
        return Timing(load, answer.seconds) if answer.outcome is Outcome.RIGHT or answer.is_late else None

    async def _read_load(self, server: ModelServer) -> int | None:
        """Return how many requests the engine computes. None if others wait, or if it does not report them."""
        try:
            [sample] = await read_engines(self.context.http, server.url, server.ranks, self.params["answer_s"])
        except READ_ERRORS:
            return None
        return sample.running if sample.has_metrics and not sample.waiting else None

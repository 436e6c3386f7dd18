"""Send a test request: no metric shows whether an answer is valid.

A rank gets a canary periodically, one rank of a group at a time, and only while the whole group is ready. One that
works for clients gets fewer, and none while it has a queue. After a sign of a fault, the next one follows soon.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections import deque
from dataclasses import replace
from functools import partial
from pathlib import Path

from yrnode.model.check_result import CheckResult, CheckStatus, Measurements, fail, not_tested, ok, unknown
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.periodic_completion import PeriodicCompletionCheck
from yrnode.programs.vllm.client.completion import Prompt, create_short_prompt
from yrnode.programs.vllm.client.decode_tests import send_through_prefill
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, read_engines
from yrnode.programs.vllm.client.handshake import NotTested
from yrnode.programs.vllm.client.own_requests import Turn
from yrnode.programs.vllm.logs.stack_dumps import describe_dumps
from yrnode.util.timing import run_with_timeout

FIRST_CANARY_TIMEOUT_S = 30.0
"""The first completion after a start may include a compilation."""
STOPPED_TIMEOUT_FACTOR = 0.3
"""The timeout is shorter while an engine process is stopped."""
BUSY_PERIOD_S = 15.0
"""The shortest period for a rank that works for clients."""
RETRY_FACTOR = 0.2
"""The pause after an error, as a share of the timeout."""
MAX_TIMER_DELAY_S = 0.5
"""A timeout that fires later than this shows a stall of the event loop, not of the engine."""
READ_DUMPS_TIMEOUT_S = 1.0
READ_HEAD_TIMEOUT_S = 2.0
# Without metrics, only a late answer distinguishes a long queue from a hang, so missed canaries stay in it.
MAX_LATE_CANARIES = 40
LATE_ANSWER_S = 720.0
START_RETRY_DELAY_S = 5.0
"""Long enough for `progress` to see the empty queue, which shows that the engine does not compile."""
MAX_RETRY_DELAY_S = 30.0
"""Without the handoff, an unanswered canary may hold a block of prefill for minutes, so retries become rarer."""


class CanaryCheck(PeriodicCompletionCheck):
    """Sends a short completion to the rank.

    Measurements: `missed`, the number of consecutive timeouts. `refused`: the server rejects canaries. `errors_s` and
    `clients_succeed`: once the errors in a row have reached the threshold of the check.
    """

    _unanswered_since = 0.0
    """Wall time at which the first of the missed canaries was sent."""
    _reading_dumps: asyncio.Task[str] | None = None

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._late: deque[asyncio.Task[CheckResult]] = deque()
        self._errors_at: list[float] = []

    async def probe(self, subject: CheckSubject) -> CheckResult:
        result = await super().probe(subject)
        activity = self.get_activity(subject)
        activity.canary_fails = result.status is CheckStatus.FAIL
        if "missed" in result.measurements and self._has_passed and activity.may_hide_queue:
            detail = Message(
                "{}; without metrics, it may only wait in a queue", "{}；没有指标，可能只是在排队", result.detail
            )
            return unknown(detail, missed=result.measurements["missed"], no_verdict=1)
        if "queued" in result.measurements and activity.client_requests:
            return replace(result, measurements=Measurements(no_verdict=1))
        if not activity.canary_fails or len(self._errors_at) < self.spec.failure_threshold:
            return result
        now = self.get_time()
        facts = Measurements(errors_s=now - self._errors_at[0])
        if self._is_refutable and activity.do_clients_succeed(now) and not activity.client_errors:
            facts["clients_succeed"] = 1
        return replace(result, measurements=result.measurements | facts)

    def save_result(self, result: CheckResult) -> CheckResult:
        is_error = result.status is CheckStatus.FAIL and "missed" not in result.measurements
        self._errors_at = [*self._errors_at, self.get_time()][: self.spec.failure_threshold] if is_error else []
        return super().save_result(result)

    @property
    def _is_refutable(self) -> bool:
        """Whether the success of a client outweighs the last failure. The server counts an invalid body as one."""
        return not (self._was_answered and "invalid_body" in self._last.measurements)

    async def probe_starting(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        if not self.params.get("idle", True):
            # A headless server has no check of its progress, which would show that its engines work for clients.
            server = self.server
            activity.tests.ledger.begin_sample()
            with contextlib.suppress(*READ_ERRORS):
                [sample] = await read_engines(self.context.http, server.url, server.ranks, READ_HEAD_TIMEOUT_S)
                activity.record_sample(sample, self.get_time())
        return await self._test_engine(subject, activity)

    async def probe_running(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        now = self.get_time()
        suspicious_s = activity.stall_threshold_s / 2
        elapsed_s = now - self._sent_at
        if activity.process_stopped or activity.missed_canaries == 1:
            return await self._test_engine(subject, activity)
        if self._last.status is CheckStatus.FAIL:
            is_missed = "missed" in self._last.measurements
            has_success = self._is_refutable and activity.client_success_at > self._sent_at
            if has_success or (is_missed and not activity.missed_canaries):
                return self.save_result(self._skip_canary(Message("other requests are answered", "其他请求响应正常")))
            is_due = elapsed_s >= self.params["answer_s"] * (1 if is_missed else RETRY_FACTOR)
            return await self._test_engine(subject, activity) if is_due else self._last
        if elapsed_s >= suspicious_s and (activity.client_errors or activity.get_stalled_s(now) >= suspicious_s):
            return await self._test_engine(subject, activity)
        if elapsed_s >= self.params["idle_s"]:
            has_queue = activity.sample is not None and activity.sample.waiting > 0
            if now - activity.worked_for_clients_at < suspicious_s and (has_queue or elapsed_s < BUSY_PERIOD_S):
                return self._skip_canary(
                    Message("{} in flight, making progress", "{} 个在途请求，处理正常", activity.client_requests)
                )
            group = self.params["group"]
            # If another part of this rank is gone with its node, nothing else may show that.
            if not self.params.get("is_split") and (unready := self.shared.describe_other_unready_nodes(group)):
                return self.repeat_result(
                    Message("; next canary postponed: {}", "；下一次测试请求已推迟：{}", unready)
                )
            if activity.tests.is_free(Turn.ROUTINE):
                async with activity.tests.take_turn(Turn.ROUTINE):
                    return await self._test_engine(subject, activity)
        return self.repeat_result(Message(", {:.0f} s ago", "，{:.0f} 秒前", elapsed_s))

    def _skip_canary(self, reason: str) -> CheckResult:
        return (
            ok(Message("no canary needed: {}", "无需测试请求：{}", reason))
            if self._was_answered
            else not_tested(Message("it has clients: {}", "有客户端请求：{}", reason))
        )

    async def _test_engine(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        return self.save_result(await self._send_prompt(subject, activity, create_short_prompt()))

    async def _send_prompt(self, subject: CheckSubject, activity: EngineActivity, prompt: Prompt) -> CheckResult:
        timeout_s = self.params["answer_s"]
        if activity.process_stopped:
            timeout_s *= STOPPED_TIMEOUT_FACTOR
        elif not self._has_passed:
            timeout_s = max(timeout_s, FIRST_CANARY_TIMEOUT_S)
        started_at = time.monotonic()
        sent_at = self.get_time()
        missed_before = activity.missed_canaries
        if not missed_before:
            self._unanswered_since = time.time()
        if (result := await self._await_answer(activity, prompt, timeout_s)) is not None:
            if "unavailable" in result.measurements and activity.may_hide_queue and activity.client_requests:
                # A full queue rejects the canary instead of keeping it.
                activity.missed_canaries = missed_before + 1
                return fail(result.detail, missed=activity.missed_canaries)
            works = self.get_time() - activity.worked_for_clients_at < activity.stall_threshold_s
            is_full = "unavailable" in result.measurements and works
            detail = Message("{}, but other requests make progress", "{}，但其他请求仍有进展", result.detail)
            return unknown(detail, passes_gate=True) if is_full else result
        delay_s = time.monotonic() - started_at - timeout_s
        if delay_s > MAX_TIMER_DELAY_S:
            return unknown(
                Message(
                    "event loop stalled for {:.1f} s; canary discarded",
                    "事件循环停顿了 {:.1f} 秒；已丢弃本次测试",
                    delay_s,
                )
            )
        # The first sample after an idle time may show work from before the canary.
        if activity.worked_at > sent_at + timeout_s / 2 or activity.may_be_in_step(self.get_time()):
            detail = Message(
                "canary: no token within {:g} s, but other requests make progress",
                "测试请求：{:g} 秒内没有输出 token，但其他请求仍有进展",
                timeout_s,
            )
            return unknown(detail, passes_gate=True, queued=1)
        activity.missed_canaries += 1
        result = fail(
            Message("canary: no token within {:g} s", "测试请求：{:g} 秒内没有输出 token", timeout_s),
            missed=activity.missed_canaries,
        )
        stacks = await self._describe_stacks(subject)
        return replace(result, detail=Message("{}; {}", "{}；{}", result.detail, stacks)) if stacks else result

    async def _await_answer(self, activity: EngineActivity, prompt: Prompt, timeout_s: float) -> CheckResult | None:
        """Send the canary, and return its result, or None if there is no response in time."""
        request = asyncio.create_task(run_with_timeout(self.send_test(activity, prompt), timeout_s + LATE_ANSWER_S))
        request.add_done_callback(lambda task: task.cancelled() or task.exception())
        self._late = deque((*(task for task in self._late if not task.done()), request))
        try:
            await asyncio.wait([request], timeout=timeout_s)
            if request.done():
                # Even an error ends the silence.
                activity.missed_canaries = 0
                return request.result()
            return None
        finally:
            while len(self._late) > (MAX_LATE_CANARIES if activity.lacks_metrics else 0):
                self._late.popleft().cancel()

    async def close(self) -> None:
        for request in self._late:
            request.cancel()

    async def _describe_stacks(self, subject: CheckSubject) -> str:
        """Return where the engine is, by its stack dumps. A mount that does not answer blocks one thread at most."""
        directory = self.params.get("stack_dir")
        if not directory or (self._reading_dumps is not None and not self._reading_dumps.done()):
            return ""
        pids = {process.pid for process in self.get_engine_activity(subject, None).engine_processes}
        # The stall began before the canary. Older dumps are of stalls that have ended.
        since = self._unanswered_since - self.get_activity(subject).stall_threshold_s
        self._reading_dumps = asyncio.create_task(asyncio.to_thread(describe_dumps, Path(directory), pids, since))
        done, _ = await asyncio.wait([self._reading_dumps], timeout=READ_DUMPS_TIMEOUT_S)
        return self._reading_dumps.result() if done else ""


class DecodeCanaryCheck(CanaryCheck):
    """The canary of a decode rank, which a prefill rank computes first (`decode_tests.py`).

    measurements: those of `CanaryCheck`. A rank that is not tested counts as `refused`.
    """

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        # Decode ranks begin with different prefill ranks, and each uses all of them in turn.
        self._turn = secrets.randbelow(1 << 16)
        self._retry_at = 0.0
        self._retry_delay_s = 0.0

    async def _test_engine(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        if self.get_time() < self._retry_at:
            return self._last
        try:
            result = await self._send_through_prefill(subject, activity)
        except NotTested as e:
            result = self._evaluate_untested(e, activity)
        self._schedule_retry(result)
        return self.save_result(result)

    async def _send_through_prefill(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        servers = self.list_prefill_servers(subject)
        self._turn += 1
        first = self._turn % len(servers) if servers else 0
        send = partial(self._send_prompt, subject, activity)
        decode = self.attach_owner(activity)
        in_turn = [*servers[first:], *servers[:first]]
        return await send_through_prefill(self.context.http, decode, in_turn, send, self.params["answer_s"])

    def _evaluate_untested(self, error: NotTested, activity: EngineActivity) -> CheckResult:
        now = self.get_time()
        is_stalled = activity.get_stalled_s(now) >= activity.stall_threshold_s and not activity.may_be_in_step(now)
        if "unavailable" in error.result.measurements and activity.client_requests and is_stalled:
            # A decode rank that hangs fills the cache of prefill, which must not hide the hang.
            activity.missed_canaries += 1
            detail = Message(
                "canary: this rank's requests make no progress, which may have filled the cache of {}",
                "测试请求：该 rank 的请求没有进展，可能因此占满了缓存：{}",
                error,
            )
            return fail(detail, missed=activity.missed_canaries)
        # The earlier canaries may have waited for a prefill rank that has failed.
        activity.missed_canaries = 0
        return error.result

    def _schedule_retry(self, result: CheckResult) -> None:
        if result.status is CheckStatus.OK:
            self._retry_delay_s = 0.0
            return
        is_stuck_start = "missed" in result.measurements and not self._has_passed
        self._retry_at = self.get_time() + max(self._retry_delay_s, START_RETRY_DELAY_S if is_stuck_start else 0.0)
        self._retry_delay_s = min(2 * self._retry_delay_s + 1, MAX_RETRY_DELAY_S)

"""Request a completion of one token whenever nothing else proves that the engine generates.

An idle rank gets a canary at long intervals, one rank of a group at a time, and only while the whole group is ready.
A busy rank gets one only if its engine makes no progress: otherwise a late answer would prove nothing. A rank with a
stopped engine process, or with one missed canary, gets the next one at once.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path

from yrnode.checks.check_context import CheckTarget
from yrnode.checks.completion import PeriodicCompletionCheck, Prompt, create_short_prompt
from yrnode.checks.engine_activity import EngineActivity
from yrnode.checks.stack_dumps import describe_dumps
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok, unknown

FIRST_CANARY_TIMEOUT_S = 30.0
"""The first completion after a start may include a compilation."""
STOPPED_TIMEOUT_FACTOR = 0.3
"""The timeout is shorter while an engine process is stopped."""
MAX_TIMER_DELAY_S = 0.5
"""A timeout that fires later than this shows a stall of the event loop, not of the engine."""
READ_DUMPS_TIMEOUT_S = 1.0


class CanaryCheck(PeriodicCompletionCheck):
    """params: those of `CompletionCheck`, `group`, `idle_s` (interval for idle ranks), `answer_s` (timeout),
    `stack_dir` (may be empty).

    measurements: `missed`, the number of consecutive timeouts, the only result that is a sign of a hang. `refused`:
    the server rejects canaries, and therefore works.
    """

    _unanswered_since = 0.0
    """Wall time at which the first of the missed canaries was sent."""
    _reading_dumps: asyncio.Task[str] | None = None

    async def probe(self, target: CheckTarget) -> CheckResult:
        activity, now = self.get_activity(target), self.get_time()
        if not self._has_passed or activity.process_stopped:
            return await self._test_engine(target, activity)
        elapsed_s = now - self._sent_at
        stalled = activity.get_stalled_s(now) >= activity.stall_threshold_s
        if activity.missed_canaries or self._last.status is CheckStatus.FAIL:
            if activity.in_flight and not activity.missed_canaries and not stalled:
                self._last = _skip(activity)
            elif activity.missed_canaries == 1 or elapsed_s >= self.params["answer_s"]:
                return await self._test_engine(target, activity)
            return self._last
        if stalled:
            return await self._test_engine(target, activity)
        if elapsed_s >= self.params["idle_s"]:
            if activity.in_flight and activity.get_requests_stalled_s(now) < activity.stall_threshold_s:
                return _skip(activity)
            group = self.params["group"]
            if unready := self.context.describe_other_unready_nodes(group):
                return self.repeat_result(f"; next canary postponed: {unready}")
            lock = self.context.activities.canary_locks[group]
            if not lock.locked():
                async with lock:
                    return await self._test_engine(target, activity)
        return self.repeat_result(f", {elapsed_s:.0f} s ago")

    async def _test_engine(self, target: CheckTarget, activity: EngineActivity) -> CheckResult:
        return self.save_result(await self._send_prompt(target, activity, create_short_prompt()))

    async def _send_prompt(self, target: CheckTarget, activity: EngineActivity, prompt: Prompt) -> CheckResult:
        timeout_s: float = self.params["answer_s"]
        if activity.process_stopped:
            timeout_s *= STOPPED_TIMEOUT_FACTOR
        elif not self._was_answered:
            timeout_s = max(timeout_s, FIRST_CANARY_TIMEOUT_S)
        started_at, progress_count = time.monotonic(), activity.progress_count
        if not activity.missed_canaries:
            self._unanswered_since = time.time()
        try:
            result = await self.send_canary(activity, prompt, timeout_s)
        except asyncio.TimeoutError:
            delay_s = time.monotonic() - started_at - timeout_s
            if delay_s > MAX_TIMER_DELAY_S:
                result = unknown(f"event loop stalled for {delay_s:.1f} s; canary discarded")
            elif activity.progress_count > progress_count:
                result = unknown(f"canary: no token within {timeout_s:g} s, but other requests make progress")
            else:
                activity.missed_canaries += 1
                result = fail(f"canary: no token within {timeout_s:g} s", missed=activity.missed_canaries)
                if stacks := await self._describe_stacks(target):
                    result = replace(result, detail=f"{result.detail}; {stacks}")
        return result

    async def _describe_stacks(self, target: CheckTarget) -> str:
        """Where the engine is, by its stack dumps. A mount that does not answer blocks one thread at most."""
        directory = self.params.get("stack_dir")
        if not directory or (self._reading_dumps is not None and not self._reading_dumps.done()):
            return ""
        pids = {process.pid for process in self.get_activity(replace(target, engine=None)).engine_processes}
        # The stall began before the canary. Older dumps are of stalls that have ended.
        since = self._unanswered_since - self.get_activity(target).stall_threshold_s
        self._reading_dumps = asyncio.create_task(asyncio.to_thread(describe_dumps, Path(directory), pids, since))
        done, _ = await asyncio.wait([self._reading_dumps], timeout=READ_DUMPS_TIMEOUT_S)
        return self._reading_dumps.result() if done else ""


def _skip(activity: EngineActivity) -> CheckResult:
    return ok(f"no canary needed: {activity.in_flight} in flight, making progress")

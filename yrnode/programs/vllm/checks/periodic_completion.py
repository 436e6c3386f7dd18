"""The base of checks that send a test request only in some of their probes."""

from __future__ import annotations

import asyncio
import math
from abc import abstractmethod
from dataclasses import replace

from yrnode.model.check_result import NOT_TESTED, CheckResult, CheckStatus, unknown
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.rank_check import PromptCheck
from yrnode.programs.vllm.client.completion import Prompt, probe_server
from yrnode.util.failure_counts import FAILURES

START_POLL_S = 0.2


class PeriodicCompletionCheck(PromptCheck):
    """A check that sends completions. It must pass before the rank is ready, unless that is busy or asleep."""

    _has_passed = False
    _was_answered = False

    async def probe(self, subject: CheckSubject) -> CheckResult:
        activity = self.get_activity(subject)
        if activity.is_asleep:
            activity.missed_canaries = 0
            return self.save_result(unknown(Message("{}it is asleep", "{}正在休眠", NOT_TESTED), passes_gate=True))
        if self._has_passed:
            return await self.probe_running(subject, activity)
        # Clients may have filled the queue as soon as the port was open.
        test = asyncio.create_task(self.probe_starting(subject, activity))
        try:
            while not test.done() and activity.worked_for_clients_at == -math.inf and not activity.is_asleep:
                await asyncio.wait([test], timeout=START_POLL_S)
            if activity.worked_for_clients_at > -math.inf:
                await asyncio.wait([test], timeout=START_POLL_S)
            # The success of a client outweighs an error.
            if test.done() and (self._has_passed or activity.client_success_at == -math.inf or test.exception()):
                return test.result()
            return self.save_result(
                unknown(Message("{}it is busy or asleep", "{}繁忙或正在休眠", NOT_TESTED), passes_gate=True)
            )
        finally:
            test.cancel()

    @abstractmethod
    async def probe_starting(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult: ...

    @abstractmethod
    async def probe_running(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult: ...

    def save_result(self, result: CheckResult) -> CheckResult:
        self._was_answered = self._was_answered or result.shown_status is CheckStatus.OK
        self._has_passed = self._has_passed or result.status is CheckStatus.OK or result.passes_gate
        return super().save_result(result)

    def repeat_result(self, reason: str) -> CheckResult:
        return replace(self._last, detail=self._last.detail + reason)

    async def send_test(self, activity: EngineActivity, prompt: Prompt) -> CheckResult:
        result = await probe_server(self.context.http, self.attach_owner(activity), prompt)
        task = f"test {self.server.url} with the check {self.spec.name}"
        if "refused" in result.measurements:
            FAILURES.add(task, result.detail)
        if result.status is CheckStatus.OK:
            FAILURES.end(task)
            activity.record_answer(self.get_time())
        return result

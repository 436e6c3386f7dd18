"""The canary of a decode rank, which a prefill rank computes first (`handshake.py`)."""

from __future__ import annotations

import secrets
from functools import partial

from yrnode.model.check_result import CheckResult, CheckStatus, fail
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.canary import CanaryCheck
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.client.handshake import NotTested, PrefillTimeout, send_through_prefill

MAX_RETRY_DELAY_S = 30.0
"""Each canary that decode does not answer may hold a block of prefill for minutes, so retries become rarer."""


class DecodeCanaryCheck(CanaryCheck):
    """measurements: those of `CanaryCheck`. A rank that is not tested counts as `refused`."""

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
            result = await self._send_handshake(subject, activity)
        except NotTested as e:
            result = self._evaluate_untested(e, activity)
        self._schedule_retry(result)
        return self.save_result(result)

    async def _send_handshake(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        servers = self.shared.list_prefill_servers(self.params["group"])
        self._turn += 1
        first = self._turn % len(servers) if servers else 0
        send = partial(self._send_prompt, subject, activity)
        in_turn = [*servers[first:], *servers[:first]]
        return await send_through_prefill(self.context.http, self.server, in_turn, send, self.params["answer_s"])

    def _evaluate_untested(self, error: NotTested, activity: EngineActivity) -> CheckResult:
        is_stalled = activity.get_stalled_s(self.get_time()) >= activity.stall_threshold_s
        if isinstance(error, PrefillTimeout) and activity.client_requests and is_stalled:
            # A decode rank that hangs fills the cache of prefill, which must not hide the hang.
            activity.missed_canaries += 1
            detail = f"canary: this rank's requests do not move, which may have filled the cache of {error}"
            return fail(detail, missed=activity.missed_canaries)
        # The earlier canaries may have waited for a prefill rank that has failed.
        activity.missed_canaries = 0
        return error.result

    def _schedule_retry(self, result: CheckResult) -> None:
        if result.status is CheckStatus.OK:
            self._retry_delay_s = 0.0
            return
        self._retry_at = self.get_time() + self._retry_delay_s
        self._retry_delay_s = min(2 * self._retry_delay_s + 1, MAX_RETRY_DELAY_S)

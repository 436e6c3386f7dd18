"""Check whether a rank can load prompts from the external cache.

A rank whose link to the cache is dead still answers short prompts, because it loads nothing for them. Therefore one
rank of a group gets a prompt of several cache blocks and stores it, and another rank later gets the same prompt and
loads it. If the long prompt times out but a short one is answered, the link has failed and not the engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection
from dataclasses import replace

from yrnode.checks.check_context import CheckContext, CheckSubject
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok, unknown
from yrnode.model.spec import CheckSpec
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.periodic_completion import PeriodicCompletionCheck
from yrnode.programs.vllm.client.cache_counters import read_cache_counts
from yrnode.programs.vllm.client.completion import LONG_PROMPT_WORDS, Prompt, create_long_prompts, create_short_prompt
from yrnode.timing import run_with_timeout

FIRST_PROMPT_TIMEOUT_S = 30.0
"""The first long prompt after a start may include a compilation."""
MAX_PERIOD_FACTOR = 16
"""Each lost prompt doubles the period up to this factor: the engine may keep the blocks of every lost prompt."""
MAX_TIMEOUT_FACTOR = 8
"""Each lost prompt doubles the timeout up to this factor: a slow cache is not a dead link."""


class CacheRetrievalCheck(PeriodicCompletionCheck):
    """params: those of `PromptCheck`, `words` (prompt length).

    measurements: `lost`, the number of consecutive long prompts without an answer while short ones were answered.
    A prompt that the cache no longer holds is not a failure.
    """

    _sent_prompts: Collection[str] = ()
    _retrieves_next = True
    _last_hit_time = "none"

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._words: int = self.params.get("words", LONG_PROMPT_WORDS)

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if self.server.generates:
            result = await super().probe(subject)
            # Only the first answer shows the kind of the server.
            if self.server.generates:
                return result
        return ok("not tested: this server generates no text")

    async def probe_starting(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        result = await self._store_prompt(subject, activity, FIRST_PROMPT_TIMEOUT_S)
        return await self._retrieve_prompt(subject, activity) if result.status is CheckStatus.OK else result

    async def probe_running(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        elapsed_s = self.get_time() - self._sent_at
        group = self.params["group"]
        lock = self.shared.activities.canary_locks[group]
        period_s = self.params["idle_s"] * min(MAX_PERIOD_FACTOR, 2 ** max(0, activity.lost_retrievals - 1))
        # The canary check detects engines that do not answer short prompts either.
        if elapsed_s < period_s or not activity.may_be_probed or lock.locked():
            return self.repeat_result(f", {elapsed_s:.0f} s ago")
        if activity.lost_retrievals:
            # A newly stored prompt would not test the link. Without the lock, because this may take long.
            return await self._retrieve_prompt(subject, activity)
        if unready := self.shared.describe_other_unready_nodes(group):
            return self.repeat_result(f"; next prompt postponed: {unready}")
        async with lock:
            if self._retrieves_next and self._find_new_prompt() is not None:
                return await self._retrieve_prompt(subject, activity)
            return await self._store_prompt(subject, activity, self.params["answer_s"])

    def _get_prompts(self) -> dict[str, str]:
        return self.shared.activities.cached_prompts[self.params["group"]]

    def _find_new_prompt(self) -> str | None:
        """The newest prompt that this instance has not received: of another rank, or of its own previous instance."""
        return next((p for p in reversed(self._get_prompts().values()) if p not in self._sent_prompts), None)

    async def _store_prompt(self, subject: CheckSubject, activity: EngineActivity, timeout_s: float) -> CheckResult:
        for prompt in create_long_prompts(self._words):
            result = await self._send(activity, prompt, max(timeout_s, self.params["answer_s"]))
            if not result.measurements.get("refused"):
                break
        self._words = len(prompt.split())
        self._retrieves_next = True
        if result.status is CheckStatus.OK:
            prompts = self._get_prompts()
            prompts.pop(self.get_engine_name(subject), None)
            prompts[self.get_engine_name(subject)] = prompt
        return result

    async def _retrieve_prompt(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        prompt = self._find_new_prompt() or self._get_prompts()[self.get_engine_name(subject)]
        self._retrieves_next = False
        factor = min(MAX_TIMEOUT_FACTOR, 2**activity.lost_retrievals)
        return await self._send(activity, prompt, self.params["answer_s"] * factor)

    async def _send(self, activity: EngineActivity, prompt: str, timeout_s: float) -> CheckResult:
        hits_before = await self._read_hits()
        answer = None
        short_answered = False
        request = asyncio.create_task(self.send_test(activity, Prompt(prompt)))
        try:
            await asyncio.wait({request}, timeout=timeout_s)
            if not request.done():
                with contextlib.suppress(asyncio.TimeoutError):
                    test = self.send_test(activity, create_short_prompt())
                    short = await run_with_timeout(test, self.params["answer_s"])
                    short_answered = short.status is CheckStatus.OK
            if request.done():
                answer = request.result()
        finally:
            request.cancel()
        hits_after = await self._read_hits()
        hits = None if hits_before is None or hits_after is None else max(0, hits_after - hits_before)
        timed_out = unknown("long and short test prompts both timed out")
        result = self._evaluate(activity, answer, hits) if answer or short_answered else timed_out
        if not result.measurements.get("lost"):
            self._sent_prompts = {prompt, *(p for p in self._get_prompts().values() if p in self._sent_prompts)}
        return self.save_result(result)

    def _evaluate(self, activity: EngineActivity, answer: CheckResult | None, hits: int | None) -> CheckResult:
        """`answer` is None if the long prompt timed out, but a short one was answered."""
        if answer is None:
            activity.lost_retrievals += 1
            prompts = "prompts with external cache hits" if hits else "long test prompts"
            detail = f"{prompts} time out, short ones are answered; last external hit: {self._last_hit_time}"
            return fail(detail, lost=activity.lost_retrievals)
        if answer.status is not CheckStatus.OK:
            return answer
        if activity.lost_retrievals and hits == 0:
            return unknown("the cache no longer holds the test prompt", lost=activity.lost_retrievals)
        activity.lost_retrievals = 0
        if hits:
            self._last_hit_time = time.strftime("%H:%M:%S UTC", time.gmtime())
        return replace(answer, detail=f"long test prompt answered, {hits or 0} tokens from the external cache")

    async def _read_hits(self) -> int | None:
        """The engine's count of tokens found in the external cache, None if it does not count them."""
        counts = await read_cache_counts(self.context.http, self.server.url, self.server.ranks)
        return int(counts.external_hits) if counts and counts.external_queries else None

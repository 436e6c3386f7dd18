"""Check whether a rank can load prompts from the external cache.

A rank whose link to the cache is dead still answers short prompts, because it loads nothing for them. Therefore one
rank of a group gets a prompt of several cache blocks and stores it, and another rank later gets the same prompt and
loads it. If the long prompt times out but a short one is answered, the link has failed and not the engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.model.check_result import NOT_TESTED, CheckResult, CheckStatus, fail, not_tested, ok, unknown
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.periodic_completion import PeriodicCompletionCheck
from yrnode.programs.vllm.client.cache_counters import find_external_hit, read_rise
from yrnode.programs.vllm.client.completion import Prompt, create_long_prompt, create_short_prompt
from yrnode.programs.vllm.client.own_requests import NoRoom, Turn
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS, Hit, PromptLength
from yrnode.util.timing import run_with_timeout

FIRST_PROMPT_TIMEOUT_S = 30.0
"""The first long prompt after a start may include a compilation."""
MAX_PERIOD_FACTOR = 16
"""Each lost prompt doubles the period up to this factor: the engine may keep the blocks of every lost prompt."""
MAX_TIMEOUT_FACTOR = 8
"""Each lost prompt doubles the timeout up to this factor: a slow cache is not a dead link."""
LONGER_TIMEOUT_FACTOR = 3
"""The factor on the timeout for storing a lengthened prompt. One that takes longer is not used."""
STORE_DELAY_S = 1.0
"""A rank writes to the external cache in the background."""


@dataclass(frozen=True)
class _StoredPrompt:
    """A prompt that a rank has stored in the cache. `extra_s`: how much longer than usual a rank may take for it."""

    prompt: Prompt
    words: int
    stored_at: float
    extra_s: float


@dataclass
class _GroupPrompts:
    """What the ranks of a group on this node share. `newest`: by engine, latest last."""

    length: PromptLength = field(default_factory=PromptLength)
    newest: dict[str, _StoredPrompt] = field(default_factory=dict)


class CacheRetrievalCheck(PeriodicCompletionCheck):
    """Checks that a rank can load a stored prompt from the cache.

    Measurements: `lost`, the number of consecutive long prompts without an answer while short ones were answered. A
    prompt that the cache no longer holds is not a failure.
    """

    _received: Collection[_StoredPrompt] = ()
    _retrieves_next = True
    _stored_at = -math.inf
    _last_hit_time = "none"
    _verdict = not_tested(
        Message(
            "no other rank of the group on this node has stored a prompt", "本节点上该组的其他 rank 尚未存入提示词"
        )
    )

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._group = context.get_shared(_GroupPrompts, self.params["group"])
        self._length = self._group.length
        self._length.record_start()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if self.server.generates:
            try:
                result = await super().probe(subject)
            except NoRoom as e:
                result = self._postpone(self.get_activity(subject), str(e))
            # Only the first answer shows the kind of the server.
            if self.server.generates:
                return result
        return not_tested(Message("this server generates no text", "该服务不生成文本"))

    def _postpone(self, activity: EngineActivity, reason: str) -> CheckResult:
        """Skip the test for this reason.

        Lost prompts still count while requests are stuck, because these may have filled the KV cache.
        """
        if _is_lost(self._last) and activity.are_requests_stuck(self.get_time()):
            return self.save_result(self._last)
        return self.save_result(unknown(NOT_TESTED + reason, passes_gate=True))

    async def probe_starting(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        """Store and retrieve a short prompt, because no longer one may hold up a start."""
        words = min(self._length.words, FIRST_WORDS)
        result = await self._store_prompt(subject, activity, words, FIRST_PROMPT_TIMEOUT_S)
        if result.status is not CheckStatus.OK:
            return result
        own = self._group.newest[self.get_engine_name(subject)]
        return await self._retrieve_prompt(activity, self._find_new_prompt(own.words) or own)

    async def probe_running(self, subject: CheckSubject, activity: EngineActivity) -> CheckResult:
        now = self.get_time()
        self._length.resume(now)
        elapsed_s = now - self._sent_at
        group = self.params["group"]
        words = self._length.words
        turn = Turn.LENGTHENED if self._length.is_long else Turn.ROUTINE
        period_s = self.params["idle_s"] * min(MAX_PERIOD_FACTOR, 2 ** max(0, activity.lost_retrievals - 1))
        waiting = self.repeat_result(Message(", {:.0f} s ago", "，{:.0f} 秒前", elapsed_s))
        # The canary check detects engines that do not answer short prompts either.
        if elapsed_s < period_s or not activity.may_be_probed or not activity.tests.is_free(turn):
            return waiting
        new = self._find_new_prompt(words)
        own = self._group.newest.get(self.get_engine_name(subject))
        if activity.lost_retrievals and (stored := new or self._find_new_prompt() or own):
            # A newly stored prompt would not test the link. Without a turn, because this may take long.
            return await self._retrieve_prompt(activity, stored)
        if unready := self.shared.describe_other_unready_nodes(group):
            return self.repeat_result(Message("; next prompt postponed: {}", "；下一个提示词已推迟：{}", unready))
        async with activity.tests.take_turn(turn):
            if self._retrieves_next and new:
                return await self._retrieve_prompt(activity, new) if self._is_stored(new) else waiting
            # A new length is tried at once. After that, a longer prompt is sent as much less often as it costs more.
            is_new = all(stored.words != words for stored in self._group.newest.values())
            if is_new or now - self._stored_at >= self.params["idle_s"] * self._length.cost:
                return await self._store_prompt(subject, activity, words, self.params["answer_s"])
        return waiting

    def _find_new_prompt(self, words: int = 0) -> _StoredPrompt | None:
        """Return the newest prompt that this instance has not received: of another rank, or of its own previous
        instance.
        """
        new = (stored for stored in reversed(self._group.newest.values()) if stored not in self._received)
        return next((stored for stored in new if words in (0, stored.words)), None)

    def _is_stored(self, stored: _StoredPrompt) -> bool:
        idle_s = self.params["idle_s"]
        return self.get_time() - stored.stored_at >= min(STORE_DELAY_S, idle_s / 4)

    async def _store_prompt(
        self, subject: CheckSubject, activity: EngineActivity, words: int, timeout_s: float
    ) -> CheckResult:
        prompt = create_long_prompt(words)
        await self.require_room(activity, prompt.text)
        self._retrieves_next = True
        self._stored_at = self.get_time()
        if words > FIRST_WORDS:
            result = await self._send_longer_prompt(activity, prompt, words)
        else:
            result = await self._send(activity, prompt, max(timeout_s, self.params["answer_s"]))
        if result.measurements.get("refused"):
            self._length.record_rejection(words)
            if self._length.words < min(words, FIRST_WORDS):
                return await self._store_prompt(subject, activity, self._length.words, timeout_s)
        if result.status is CheckStatus.OK:
            # After a miss, the other rank computes the whole prompt.
            extra_s = 2 * result.waited_s if words > FIRST_WORDS else 0.0
            stored = _StoredPrompt(prompt, words, self.get_time(), extra_s)
            self._group.newest.pop(self.get_engine_name(subject), None)
            self._group.newest[self.get_engine_name(subject)] = stored
            self._mark_received(stored)
            activity.lost_retrievals = 0
        elif words > FIRST_WORDS:
            outcome = "rejected" if result.measurements.get("refused") else Message("not answered", "未得到响应")
            self._verdict = not_tested(
                self._length.end_reason or Message("a prompt of {} words was {}", "{} 个词的提示词{}", words, outcome)
            )
        else:
            return self.save_result(self._count_loss(activity, None) if _is_lost(result) else result)
        return self.save_result(self._verdict)

    async def _send_longer_prompt(self, activity: EngineActivity, prompt: Prompt, words: int) -> CheckResult:
        """Try a prompt of a new length.

        It has nothing to load, so it is no test of the link, and no fault of the rank if it takes long.
        """
        result = unknown(Message("no response", "无响应"))
        is_late = False
        try:
            timeout_s = LONGER_TIMEOUT_FACTOR * self.params["answer_s"]
            result = await run_with_timeout(self.send_test(activity, prompt), timeout_s)
        except asyncio.TimeoutError:
            is_late = True
        finally:
            # The probe is cancelled if the engine has died of the prompt.
            if result.status is not CheckStatus.OK and not result.measurements.get("refused"):
                self._length.record_no_answer(words, is_late=is_late or "unavailable" in result.measurements)
        return result

    async def _retrieve_prompt(self, activity: EngineActivity, stored: _StoredPrompt) -> CheckResult:
        await self.require_room(activity, stored.prompt.text)
        self._retrieves_next = False
        is_new = stored not in self._received
        timeout_s = self.params["answer_s"] * min(MAX_TIMEOUT_FACTOR, 2**activity.lost_retrievals) + stored.extra_s
        before = await self.read_counts()
        result = await self._send(activity, stored.prompt, timeout_s)
        tokens = int(result.measurements.get("prompt_tokens") or stored.words)
        rise = await read_rise(self.read_counts, before, tokens)
        hit = find_external_hit(rise, tokens)
        if _is_lost(result) and (stored.words <= FIRST_WORDS or hit is not Hit.NONE):
            return self.save_result(self._count_loss(activity, rise))
        self._mark_received(stored)
        if _is_lost(result):
            result = unknown(Message("a longer prompt without a hit timed out", "未命中缓存的较长提示词超时"))
        if result.status is not CheckStatus.OK:
            return self.save_result(result)
        if is_new:
            self._record_hit(stored, tokens, hit, rise)
        if activity.lost_retrievals and hit is Hit.NONE:
            result = unknown(
                Message("the cache no longer holds the test prompt", "测试提示词已不在缓存中"),
                lost=activity.lost_retrievals,
            )
            return self.save_result(result)
        activity.lost_retrievals = 0
        return self.save_result(replace(self._verdict, waited_s=result.waited_s))

    def _record_hit(self, stored: _StoredPrompt, tokens: int, hit: Hit, rise: CacheCounts | None) -> None:
        is_shorter = self._length.is_proven and stored.words < self._length.worked
        # At a start, the prompt may not be stored yet.
        if not self._is_stored(stored) and hit is not Hit.PROVEN:
            self._verdict = not_tested(hit.value)
        elif self._length.record(stored.words, tokens, hit) and rise:
            self._last_hit_time = time.strftime("%H:%M:%S UTC", time.gmtime())
            hits = min(tokens, int(rise.external_hits))
            self._verdict = ok(
                Message(
                    "long test prompt answered, {} tokens from the external cache",
                    "长测试提示词已得到响应，{} 个 token 来自外部缓存",
                    hits,
                )
            )
        elif not is_shorter:
            self._verdict = not_tested(self._length.describe(hit))

    def _mark_received(self, stored: _StoredPrompt) -> None:
        self._received = [stored, *(p for p in self._group.newest.values() if p in self._received)]

    async def _send(self, activity: EngineActivity, prompt: Prompt, timeout_s: float) -> CheckResult:
        """Send a prompt. The result has `lost` if the prompt timed out, but a short one was answered."""
        request = asyncio.create_task(self.send_test(activity, prompt))
        try:
            await asyncio.wait({request}, timeout=timeout_s)
            if not request.done():
                with contextlib.suppress(asyncio.TimeoutError):
                    test = self.send_test(activity, create_short_prompt())
                    short = await run_with_timeout(test, self.params["answer_s"])
                    if short.status is CheckStatus.OK and not request.done():
                        if activity.is_loading(self.get_time()):
                            return unknown(
                                Message(
                                    "the long test prompt waits behind a load that makes progress",
                                    "长测试提示词正在排队，前面的加载仍有进展",
                                )
                            )
                        return fail(Message("timed out", "超时"), lost=1)
            return (
                request.result()
                if request.done()
                else unknown(Message("long and short test prompts both timed out", "长、短测试提示词均超时"))
            )
        finally:
            request.cancel()

    def _count_loss(self, activity: EngineActivity, rise: CacheCounts | None) -> CheckResult:
        activity.lost_retrievals += 1
        prompts = (
            Message("prompts with external cache hits", "命中外部缓存的提示词")
            if rise and rise.external_hits
            else Message("long test prompts", "长测试提示词")
        )
        detail = Message(
            "{} time out, short ones are answered; last external hit: {}",
            "{}超时，短提示词正常；上次外部命中：{}",
            prompts,
            self._last_hit_time,
        )
        return fail(detail, lost=activity.lost_retrievals)


def _is_lost(result: CheckResult) -> bool:
    return "lost" in result.measurements

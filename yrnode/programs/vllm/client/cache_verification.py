"""The long prompts of `yrnode verify`, for ranks that can share blocks.

Two ranks, of two replicas if there are several, store a prompt each. Then every rank gets the one that the other side
has stored: a rank that has a prompt in its own cache would not query the external one.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.model.check_result import NOT_TESTED
from yrnode.programs.vllm.client.cache_counters import find_external_hit, find_local_hit, read_rise
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS, Hit, PromptLength

LONG_PROMPT_TIMEOUT_S = 20.0
STORE_DELAYS_S = (0.3, 1.0, 3.0)
"""vLLM stores prompts in the external cache asynchronously. Each attempt uses a new prompt and waits longer."""
BUSY_ROUNDS = 3
"""A longer prompt stands out from those of clients, but also delays them. The search ends after so many attempts."""
USUAL_HIT_TOKENS = 5000
"""Two blocks of a model with Mamba layers."""
SEED_BITS = 56
TIMED_OUT = "long prompt timed out"
UNAVAILABLE = "long prompt: HTTP 503"
"""Nodes exchange these two as codes, also during an upgrade, so they cannot change."""
NO_SECOND_RANK = f"{NOT_TESTED}it needs two working ranks with the same model and block format"


@dataclass(frozen=True)
class PromptResult:
    """The outcome of a prompt that was sent to one rank.

    `is_answered`: the rank has computed the prompt. It may also reject it without an `error`.
    `withheld`: why it was not sent (`engine_room.py`).
    """

    is_answered: bool = False
    error: str = ""
    tokens: int = 0
    withheld: str = ""


class PromptReceiver(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def group(self) -> str: ...

    async def read_counts(self) -> CacheCounts | None: ...

    async def send_prompt(self, seed: int, words: int, timeout_s: float) -> PromptResult: ...


@dataclass(eq=False)
class Member:
    """A rank in the verification of the cache.

    `error`: of a prompt. `hit`: of the last one that it got from `source`. `result`: of the external cache.
    `withheld`: why it has had no room for a prompt.
    """

    rank: PromptReceiver
    error: str = ""
    hit: Hit | None = None
    source: str = ""
    result: str = ""
    has_missed: bool = False
    counts: CacheCounts = field(default_factory=CacheCounts)
    withheld: str = ""

    @property
    def gets_prompts(self) -> bool:
        return not self.error and not self.withheld

    async def send_prompt(self, seed: int, words: int, timeout_s: float) -> PromptResult:
        result = await self.rank.send_prompt(seed, words, timeout_s)
        self.withheld = self.withheld or result.withheld
        return result


@dataclass(frozen=True)
class _Stored:
    member: Member
    seed: int
    words: int
    tokens: int
    seconds: float


class CacheVerification:
    """Verifies that ranks find each other's blocks.

    `is_external`: the ranks read from an external cache. `doubt`: why they may share no blocks all the same.
    """

    def __init__(self, members: Sequence[Member], is_external: bool, doubt: str) -> None:
        self._members = members
        self._is_testable = is_external and len(members) > 1
        self._is_external = is_external
        self._doubt = doubt
        self._length = PromptLength()
        self._is_long_enough = False
        """A cache that works would have had a hit for a prompt of `_missed_words`."""
        self._missed_words = 0
        self._longest_must_hit = False
        self._smallest_local_hit = math.inf
        first, *others = members
        others.sort(key=lambda member: member.rank.group == first.rank.group)
        self._sources = (first, *others[:1])

    async def run(self) -> None:
        """Fill in the members."""
        before = [await member.rank.read_counts() for member in self._members]
        await self._search_length()
        await self._repeat_prompts()
        for member, old in zip(self._members, before, strict=True):
            new = await member.rank.read_counts()
            member.counts = (new.subtract(old) if old and new else None) or CacheCounts()
            if member.error == TIMED_OUT:
                long = "prompts with external cache hits" if member.counts.external_hits else "long prompts"
                member.error = f"{long} time out, short ones are answered"
            member.result = self._evaluate_member(member) if self._is_external and not member.error else ""

    async def _search_length(self) -> None:
        """Search for a prompt length that has hits. Longer prompts go to two ranks only, until one has a hit."""
        length = self._length
        receivers = self._members
        delays_s = iter(STORE_DELAYS_S)
        busy_rounds = 0
        while not length.is_proven and not length.end_reason and busy_rounds < BUSY_ROUNDS:
            words = length.words
            stored = await self._exchange_prompts(receivers, words, next(delays_s, STORE_DELAYS_S[-1]))
            if length.words != words:
                continue
            hits = {member.hit for member in receivers}
            if not stored or not self._is_testable or not hits & {Hit.PROVEN, Hit.POSSIBLE, Hit.NONE}:
                return
            if Hit.PROVEN not in hits:
                await self._record_miss(stored[0])
            busy_rounds += all(member.hit is not Hit.NONE for member in self._sources)
            length.record(words, stored[0].tokens, Hit.PROVEN if Hit.PROVEN in hits else Hit.NONE)
            if not all(m.gets_prompts for m in self._sources):
                return
            receivers = self._sources

    async def _repeat_prompts(self) -> None:
        """Send further prompts to the ranks without a hit.

        With a length that must have a hit, each rank gets further attempts. The longest prompt is too costly.
        """
        length = self._length
        if not length.is_proven and (length.is_exhausted or not self._is_long_enough):
            return
        words = length.worked if length.is_proven else self._missed_words
        done = (Hit.PROVEN,) if length.is_proven else (Hit.PROVEN, Hit.POSSIBLE)
        for delay_s in STORE_DELAYS_S:
            if pending := [member for member in self._members if member.hit not in done and member.gets_prompts]:
                for member in pending:
                    member.hit = None
                await self._exchange_prompts(pending, words, delay_s)

    async def _exchange_prompts(self, receivers: Sequence[Member], words: int, delay_s: float) -> list[_Stored]:
        stored = [prompt for member in self._sources if (prompt := await self._store_prompt(member, words))]

        def select_prompt(member: Member) -> _Stored:
            return min(stored, key=lambda p: (p.member is member, p.member.rank.group == member.rank.group))

        if stored:
            await asyncio.sleep(delay_s)
            await asyncio.gather(*(self._retrieve_prompt(m, select_prompt(m)) for m in receivers if m.gets_prompts))
        return stored

    async def _store_prompt(self, member: Member, words: int) -> _Stored | None:
        if not member.gets_prompts:
            return None
        seed = secrets.randbits(SEED_BITS)
        started_at = time.monotonic()
        result = await member.send_prompt(seed, words, LONG_PROMPT_TIMEOUT_S)
        if result.is_answered:
            return _Stored(member, seed, words, result.tokens, time.monotonic() - started_at)
        if result.error in (TIMED_OUT, UNAVAILABLE) and words > FIRST_WORDS:
            self._length.record_no_answer(words, is_late=True)
        elif result.error:
            member.error = result.error
        elif not result.withheld:
            self._length.record_rejection(words)
        return None

    async def _retrieve_prompt(self, member: Member, prompt: _Stored) -> None:
        result, rise = await self._send_again(member, prompt)
        hit = find_external_hit(rise, result.tokens or prompt.tokens)
        is_late = result.error in (TIMED_OUT, UNAVAILABLE) and prompt.words > FIRST_WORDS
        if is_late and not (result.error == TIMED_OUT and await self._is_load_stuck(member, prompt, hit)):
            self._length.record_no_answer(prompt.words, is_late=True)
        else:
            member.error = result.error
        member.hit = hit if result.is_answered and prompt.member is not member else None
        member.source = prompt.member.rank.name

    async def _is_load_stuck(self, member: Member, prompt: _Stored, hit: Hit) -> bool:
        """Whether a prompt has timed out because its load from the cache is stuck.

        If the hits may be those of clients, a new prompt must be answered, and the stored one time out again.
        """
        if hit is not Hit.POSSIBLE:
            return hit is Hit.PROVEN
        if not await self._store_prompt(member, prompt.words):
            return False
        result, _ = await self._send_again(member, prompt)
        return result.error == TIMED_OUT

    async def _record_miss(self, prompt: _Stored) -> None:
        """Record a miss. The rank's own cache shows whether the prompt is long enough."""
        self._missed_words = prompt.words
        if self._is_long_enough:
            return
        result, rise = await self._send_again(prompt.member, prompt)
        tokens = result.tokens or prompt.words
        hit = find_local_hit(rise, tokens) if result.is_answered else None
        if rise and rise.local_hits:
            self._smallest_local_hit = min(self._smallest_local_hit, rise.local_hits)
        # The hit of any request has at least one block, and speculative decoding needs one more.
        self._is_long_enough = hit is Hit.PROVEN or tokens > 2 * self._smallest_local_hit
        self._longest_must_hit = hit is Hit.POSSIBLE or (hit is Hit.NOT_COUNTED and tokens >= USUAL_HIT_TOKENS)

    async def _send_again(self, member: Member, prompt: _Stored) -> tuple[PromptResult, CacheCounts | None]:
        before = await member.rank.read_counts()
        # After a miss, the rank computes the whole prompt.
        result = await member.send_prompt(prompt.seed, prompt.words, LONG_PROMPT_TIMEOUT_S + 2 * prompt.seconds)
        return result, await read_rise(member.rank.read_counts, before, result.tokens)

    def _evaluate_member(self, member: Member) -> str:
        length = self._length
        if member.hit is Hit.PROVEN:
            return "ok"
        if not self._is_testable or (any(source.error for source in self._sources) and not length.is_proven):
            return NO_SECOND_RANK
        if busy := next((m for m in (member, *self._sources) if m.withheld), None):
            return f"{NOT_TESTED}{busy.rank.name} is busy"
        must_hit = length.is_proven or self._is_long_enough or (length.is_exhausted and self._longest_must_hit)
        # A rank that has got only the first prompt has the result of the two that have got all.
        has_own_result = length.is_proven or (must_hit and not length.is_exhausted) or member in self._sources
        tested = member if has_own_result else self._sources[-1]
        if tested.hit is Hit.NONE and must_hit:
            if self._doubt:
                return NOT_TESTED + self._doubt
            member.has_missed = True
            return f"no hit for a prompt that {member.source} has stored"
        if tested.hit is None or tested.hit is Hit.NONE:
            return NOT_TESTED + (
                self._doubt or length.end_reason or "a rank did not take a prompt that is long enough"
            )
        return f"{NOT_TESTED}{tested.hit.value}"

"""The long prompts of `yrnode verify`, for ranks that can share blocks.

Two ranks, of two replicas if there are several, store a prompt each. Then every rank gets the one that the other side
has stored: a rank that has a prompt in its own cache would not query the external one.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.programs.vllm.client.cache_counters import find_external_hit, find_local_hit, read_rise
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS, MAX_TOKENS, NOT_TESTED, Hit, PromptLength

LONG_PROMPT_TIMEOUT_S = 20.0
STORE_DELAYS_S = (0.3, 1.0, 3.0)
"""vLLM stores prompts in the external cache asynchronously. Each attempt uses a new prompt and waits longer."""
SEED_BITS = 56
TIMED_OUT = "long prompt timed out"
NO_HIT = "no hit for a prompt that "


@dataclass(frozen=True)
class PromptResult:
    """`is_answered`: the rank has computed the prompt. It may also reject it without an `error`. `tokens`: 0 from
    yrnode before 0.3.0, which ignores the requested length."""

    is_answered: bool = False
    error: str = ""
    tokens: int = 0


class PromptReceiver(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def group(self) -> str: ...

    async def read_counts(self) -> CacheCounts | None: ...

    async def send_prompt(self, seed: int, words: int, timeout_s: float) -> PromptResult: ...


@dataclass(eq=False)
class Member:
    """`error`: of a prompt. `hit`: of the last one that it got from `source`. `result`: of the external cache."""

    rank: PromptReceiver
    error: str = ""
    hit: Hit | None = None
    source: str = ""
    result: str = ""
    counts: CacheCounts = field(default_factory=CacheCounts)


@dataclass(frozen=True)
class _Stored:
    member: Member
    seed: int
    words: int
    tokens: int
    seconds: float


class CacheVerification:
    """`is_external`: the ranks read from an external cache. `doubt`: why they may share no blocks all the same."""

    def __init__(self, members: Sequence[Member], is_external: bool, doubt: str) -> None:
        self._members = members
        self._is_testable = is_external and len(members) > 1
        self._is_external = is_external
        self._doubt = doubt
        self._length = PromptLength()
        self._is_long_enough = False
        """A cache that works would have had a hit."""
        first, *others = members
        others.sort(key=lambda member: member.rank.group == first.rank.group)
        self._sources = (first, *others[:1])

    async def run(self) -> None:
        """Fill in the members."""
        before = [await member.rank.read_counts() for member in self._members]
        await self._search_length()
        for delay_s in STORE_DELAYS_S if self._length.is_proven else ():
            if pending := [m for m in self._members if m.hit is not Hit.PROVEN and not m.error]:
                await self._exchange_prompts(pending, self._length.worked, delay_s)
        for member, old in zip(self._members, before, strict=True):
            new = await member.rank.read_counts()
            member.counts = (new.subtract(old) if old and new else None) or CacheCounts()
            if member.error == TIMED_OUT:
                long = "prompts with external cache hits" if member.counts.external_hits else "long prompts"
                member.error = f"{long} time out, short ones are answered"
            member.result = self._describe(member) if self._is_external and not member.error else ""

    async def _search_length(self) -> None:
        """Longer prompts go to two ranks only, until one has a hit."""
        length = self._length
        receivers = self._members
        delays_s = iter(STORE_DELAYS_S)
        while not length.is_proven and not length.end_reason:
            words = length.words
            stored = await self._exchange_prompts(receivers, words, next(delays_s, STORE_DELAYS_S[-1]))
            if length.words != words:
                continue
            hits = {member.hit for member in receivers}
            if stored is None or not self._is_testable or not hits & {Hit.PROVEN, Hit.POSSIBLE, Hit.NONE}:
                return
            if Hit.PROVEN not in hits and not self._is_long_enough:
                self._is_long_enough = await self._fills_block(stored)
            # A longer prompt also stands out from those of clients.
            length.record(words, stored.tokens, Hit.PROVEN if Hit.PROVEN in hits else Hit.NONE)
            if any(member.error for member in self._sources):
                return
            receivers = self._sources

    async def _exchange_prompts(self, receivers: Sequence[Member], words: int, delay_s: float) -> _Stored | None:
        """Return one of the stored prompts."""
        stored = [prompt for member in self._sources if (prompt := await self._store_prompt(member, words))]
        if not stored:
            return None
        await asyncio.sleep(delay_s)

        def select_prompt(member: Member) -> _Stored:
            return min(stored, key=lambda p: (p.member is member, p.member.rank.group == member.rank.group))

        await asyncio.gather(*(self._retrieve_prompt(m, select_prompt(m)) for m in receivers if not m.error))
        return stored[0]

    async def _store_prompt(self, member: Member, words: int) -> _Stored | None:
        if member.error:
            return None
        seed = secrets.randbits(SEED_BITS)
        started_at = time.monotonic()
        result = await member.rank.send_prompt(seed, words, LONG_PROMPT_TIMEOUT_S)
        if result.is_answered:
            is_usable = result.tokens or words == FIRST_WORDS
            return _Stored(member, seed, words, result.tokens, time.monotonic() - started_at) if is_usable else None
        if result.error == TIMED_OUT and words > FIRST_WORDS:
            self._length.record_no_answer(words, is_late=True)
        elif result.error:
            member.error = result.error
        else:
            self._length.record_rejection(words)
        return None

    async def _retrieve_prompt(self, member: Member, prompt: _Stored) -> None:
        result, rise = await self._send_again(member, prompt)
        if result.error == TIMED_OUT and prompt.words > FIRST_WORDS and not (rise and rise.external_hits):
            self._length.record_no_answer(prompt.words, is_late=True)
            member.hit = None
            return
        member.error = result.error
        if prompt.member is not member:
            is_usable = result.is_answered and (result.tokens or prompt.words == FIRST_WORDS)
            member.hit = find_external_hit(rise, result.tokens or prompt.words) if is_usable else None
            member.source = prompt.member.rank.name

    async def _fills_block(self, prompt: _Stored) -> bool:
        """The rank's own cache shows it. Without one, only the longest prompt is certain to."""
        result, rise = await self._send_again(prompt.member, prompt)
        hit = find_local_hit(rise, result.tokens or prompt.words) if result.is_answered else None
        return hit is Hit.PROVEN or (hit is Hit.NOT_COUNTED and result.tokens >= MAX_TOKENS)

    async def _send_again(self, member: Member, prompt: _Stored) -> tuple[PromptResult, CacheCounts | None]:
        before = await member.rank.read_counts()
        # After a miss, the rank computes the whole prompt.
        result = await member.rank.send_prompt(prompt.seed, prompt.words, LONG_PROMPT_TIMEOUT_S + 2 * prompt.seconds)
        return result, await read_rise(member.rank.read_counts, before, result.tokens)

    def _describe(self, member: Member) -> str:
        length = self._length
        if member.hit is Hit.PROVEN:
            return "ok"
        if not self._is_testable or (any(source.error for source in self._sources) and not length.is_proven):
            return f"{NOT_TESTED}it needs two working ranks with the same model and block format"
        # A rank that has got only the first prompt has the result of the two that have got all.
        tested = member if length.is_proven or member in self._sources else self._sources[-1]
        if tested.hit is Hit.NONE and (length.is_proven or self._is_long_enough):
            return NOT_TESTED + self._doubt if self._doubt else f"{NO_HIT}{member.source} has stored"
        if tested.hit is None or tested.hit is Hit.NONE:
            return NOT_TESTED + (self._doubt or length.end_reason or "a rank did not take the long prompt")
        return f"{NOT_TESTED}{tested.hit.value}"

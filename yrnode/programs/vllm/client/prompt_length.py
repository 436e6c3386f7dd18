"""Find the length at which a prompt has a cache hit. All tests of a cache use it.

No flag or metric shows that length. vllm-ascend enlarges the blocks of models with Mamba layers, a model that
compresses its cache needs many blocks, and speculative decoding drops the last block of each hit.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum

FIRST_WORDS = 320
MIN_WORDS = 40
MAX_TOKENS = 33_000
"""A prompt of so many tokens is not lengthened. It fills two of the largest known blocks, those of DeepSeek-V4."""
LAST_TOKENS = 34_000
"""The aim of the last step. It has a margin, because the tokens per word vary."""
MAX_COST = 16
RETRY_S = 3600.0
RETRY_AFTER_ERROR_S = 86400.0
"""The prompt itself may have ended the engine."""


class Hit(Enum):
    """What the counters show about one prompt. The values are the reasons why it is no test."""

    PROVEN = ""
    POSSIBLE = "other requests have raised the same counter of hits"
    NONE = "the prompt had no hit"
    NOT_COUNTED = "the rank's metrics count no lookups in the cache"


@dataclass
class PromptLength:
    """Doubles after each miss, and stays below what the model rejects.

    `words`: of the next prompt. `worked`: the last length with a hit. `is_proven`: the running engines had that hit.
    `end_reason`: why the search has ended without one; `words` is then a length that costs little or has worked.
    `is_exhausted`: it has ended at the longest prompt.
    """

    words: int = FIRST_WORDS
    worked: int = FIRST_WORDS
    is_proven: bool = False
    end_reason: str = ""
    is_exhausted: bool = False
    _too_short: int = 0
    _too_long: float = math.inf
    _pause_s: float = 0.0
    _ended_at: float = math.inf

    @property
    def is_long(self) -> bool:
        return self.words > FIRST_WORDS

    @property
    def cost(self) -> float:
        """The factor by which periodic prompts are rarer."""
        return min(MAX_COST, max(1, self.words / FIRST_WORDS))

    def record(self, words: int, tokens: int, hit: Hit) -> bool:
        """Record what a cache had of a prompt that it should hold. Return whether that counts as a test."""
        counts = hit is Hit.PROVEN or (hit is Hit.POSSIBLE and self.is_proven and words >= self.worked)
        if words != self.words:
            return counts
        if hit is Hit.PROVEN:
            # The last miss may have had another cause than the length, so the shorter prompt is tried again.
            is_settled = not self.is_long or (self.is_proven and words == self.worked)
            self.words = words if is_settled else max(FIRST_WORDS, words // 2)
            self.worked = words
            self.is_proven = True
            self._begin_search()
        elif self.is_proven:
            self.words = self.worked
        elif hit is Hit.NONE and not self.end_reason:
            self._too_short = words
            if tokens >= MAX_TOKENS:
                self._end_search(f"no prompt of up to {tokens} tokens had a hit", is_exhausted=True)
            else:
                self._select_next(LAST_TOKENS * words / tokens)
        return counts

    def record_rejection(self, words: int) -> None:
        if words == self.words:
            self.is_proven = False
            self._too_long = words
            self._too_short = self._too_short if self._too_short < words else 0
            self._select_next()

    def record_no_answer(self, words: int, *, is_late: bool) -> None:
        """Record that a prompt has got no response.

        An error or a timeout ends the search, unless the engines are known to answer such prompts.
        """
        if words > FIRST_WORDS and not self.is_proven:
            self._too_long = words
            reason = f"a prompt of {words} words {'took too long' if is_late else 'got no response'}"
            self._end_search(f"{reason}, and shorter ones had no hit", RETRY_S if is_late else RETRY_AFTER_ERROR_S)

    def record_start(self) -> None:
        """Record that the engine has started again. A new engine may have other blocks."""
        self.words = self.worked if self.is_proven else self.words
        self.is_proven = False
        if self._pause_s == RETRY_S:
            self._begin_search()

    def resume(self, now: float) -> None:
        """Search again after a pause: the cache may have been out of order."""
        if self.end_reason:
            self._ended_at = min(self._ended_at, now)
            if now - self._ended_at >= self._pause_s:
                self._begin_search()

    def describe(self, hit: Hit) -> str:
        """Return why the last prompt was no test."""
        if hit is Hit.NONE and not self.is_proven:
            return self.end_reason or f"no prompt has had a hit yet (the next one has {self.words} words)"
        return hit.value

    def _select_next(self, max_words: float = math.inf) -> None:
        gap = self._too_long - self._too_short
        if gap <= max(MIN_WORDS, self._too_short / 8):
            self._end_search("no prompt that the model accepts had a hit", is_exhausted=True)
        else:
            self.words = int(min(2 * self._too_short or math.inf, self._too_short + gap / 2, max_words))

    def _begin_search(self) -> None:
        self.end_reason = ""
        self.is_exhausted = False
        self._too_short = 0
        self._too_long = math.inf
        self._pause_s = 0.0
        self._ended_at = math.inf

    def _end_search(self, reason: str, pause_s: float = RETRY_S, *, is_exhausted: bool = False) -> None:
        self.end_reason = reason
        self.is_exhausted = is_exhausted
        self._pause_s = pause_s
        fits = (words for words in (self.worked, FIRST_WORDS, self._too_short) if 0 < words < self._too_long)
        self.words = next(fits, MIN_WORDS)

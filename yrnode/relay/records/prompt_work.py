"""Estimate how much prompt work each rank has, so that only like requests are compared. It decides nothing."""

from __future__ import annotations

import hashlib
import math
import mmap
import os
import zlib
from dataclasses import dataclass

from yrnode.relay.protocol.record import AttemptRecord

MEMORY_S = 15.0
"""A prompt delays other requests for a while, so its weight fades with this time constant."""
_TURNS = 1 << 16
_RANKS = 1 << 14
_TURN_NUMBERS = 2
_RANK_NUMBERS = 3


@dataclass(frozen=True)
class Inflow:
    """The bytes that a rank has got: lately, and since the relay's start."""

    recent: float
    total: float
    at: float

    def compute_rate_until(self, later: Inflow) -> int:
        """Return the bytes per second shortly before and between both readings."""
        return round((self.recent + later.total - self.total) / (MEMORY_S + later.at - self.at))


@dataclass(frozen=True)
class RankInflows:
    """The least and the most prompt work of a rank. A turn that looks cached may have been evicted, or edited."""

    uncached: Inflow
    whole: Inflow

    def record_rates(self, later: RankInflows, attempt: AttemptRecord) -> None:
        attempt.prompt_rate = self.uncached.compute_rate_until(later.uncached)
        attempt.body_rate = self.whole.compute_rate_until(later.whole)


class PromptWork:
    """The processes of a relay share these tables, so it is created before they fork.

    They have no lock, because a lost update or a collision only spoils one estimate.
    """

    def __init__(self) -> None:
        self._secret = os.urandom(16)
        self._turns = memoryview(mmap.mmap(-1, _TURNS * _TURN_NUMBERS * 4)).cast("I")
        self._inflows = memoryview(mmap.mmap(-1, _RANKS * _RANK_NUMBERS * 8)).cast("d")

    def number_conversation(self, conversation: bytes | None) -> int:
        """Return a number from which no guess of the prompt can be confirmed, or 0 without a conversation."""
        if conversation is None:
            return 0
        return int.from_bytes(hashlib.blake2s(conversation, key=self._secret, digest_size=4).digest(), "big")

    def record_turn(self, conversation: int, url: str, generation: int, size: int) -> int:
        """Return the size of the conversation's previous body at this instance of the rank, or 0."""
        checksum = zlib.crc32(f"{conversation} {url} {generation}".encode())
        at = checksum % _TURNS * _TURN_NUMBERS
        previous = self._turns[at + 1] if self._turns[at] == checksum else 0
        self._turns[at] = checksum
        self._turns[at + 1] = min(size, 0xFFFF_FFFF)
        return previous

    def add_body(self, url: str, now: float, size: int = 0, cached_size: int = 0) -> RankInflows:
        """Count a further body, and return the rank's inflows with it."""
        return RankInflows(self._add_inflow(url, size - cached_size, now), self._add_inflow(f"{url} all", size, now))

    def _add_inflow(self, key: str, size: int, now: float) -> Inflow:
        at = zlib.crc32(key.encode()) % _RANKS * _RANK_NUMBERS
        recent, total, updated_at = self._inflows[at : at + _RANK_NUMBERS]
        recent = recent * math.exp(min(0.0, updated_at - now) / MEMORY_S) + size
        total += size
        for offset, number in enumerate((recent, total, now)):
            self._inflows[at + offset] = number
        return Inflow(recent, total, now)

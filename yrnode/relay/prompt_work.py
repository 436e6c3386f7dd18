"""Estimate each rank's prefill work for the records, so that the daemon compares requests under similar load.

The relay's own decisions do not use these estimates.
"""

from __future__ import annotations

import hashlib
import math
import mmap
import os
import zlib

from msgspec import Struct

from yrnode.relay.protocol.request_record import AttemptRecord

MEMORY_S = 15.0
"""The time constant with which a prompt's weight decays, because it delays other requests only for a while."""
_TURNS = 1 << 16
_OPENINGS = 1 << 14
_RANKS = 1 << 14
_TURN_NUMBERS = 2
_RANK_NUMBERS = 3


class Inflow(Struct, frozen=True):
    """A sample of the request bytes that a rank has received: a decaying sum, and the total since the start."""

    recent: float
    total: float
    at: float

    def compute_rate_until(self, later: Inflow) -> int:
        """Return the bytes per second shortly before and between both samples."""
        return round((self.recent + later.total - self.total) / (MEMORY_S + later.at - self.at))


class RankInflows(Struct, frozen=True):
    """A rank's inflow without and with the bytes that it has probably cached.

    The true work lies between them, because a turn that looks cached may have been evicted or edited.
    """

    uncached: Inflow
    whole: Inflow

    def record_rates(self, later: RankInflows, attempt: AttemptRecord) -> None:
        attempt.prompt_rate = self.uncached.compute_rate_until(later.uncached)
        attempt.body_rate = self.whole.compute_rate_until(later.whole)


class PromptWork:
    """Tables of the conversations' last turns, the prompts' openings and the ranks' inflows.

    Create it before the processes fork. The tables are in shared memory without a lock, because a lost update or a
    collision only spoils one estimate.
    """

    def __init__(self) -> None:
        self._secret = os.urandom(16)
        self._turns = memoryview(mmap.mmap(-1, _TURNS * _TURN_NUMBERS * 4)).cast("I")
        self._openings = memoryview(mmap.mmap(-1, _OPENINGS * 4)).cast("I")
        self._inflows = memoryview(mmap.mmap(-1, _RANKS * _RANK_NUMBERS * 8)).cast("d")

    def number_conversation(self, conversation: bytes | None) -> int:
        """Return a conversation's number for the log, or 0. It is keyed, so it cannot confirm a guessed prompt."""
        if conversation is None:
            return 0
        return int.from_bytes(hashlib.blake2s(conversation, key=self._secret, digest_size=4).digest(), "big")

    def record_turn(self, conversation: int, url: str, generation: int, size: int) -> int:
        """Record the size of a turn's body. Return that of the previous turn at this instance of the rank, or 0."""
        checksum = zlib.crc32(f"{conversation} {url} {generation}".encode())
        at = checksum % _TURNS * _TURN_NUMBERS
        previous = self._turns[at + 1] if self._turns[at] == checksum else 0
        self._turns[at] = checksum
        self._turns[at + 1] = min(size, 0xFFFF_FFFF)
        return previous

    def record_opening(self, opening: int, model: str, url: str, generation: int) -> bool:
        """Record a prompt's opening. Return whether this instance of the rank has had it before."""
        checksum = zlib.crc32(f"{opening} {model} {url} {generation}".encode(errors="replace"))
        is_known = self._openings[checksum % _OPENINGS] == checksum
        self._openings[checksum % _OPENINGS] = checksum
        return is_known

    def add_body(self, url: str, now: float, size: int = 0, cached_size: int = 0) -> RankInflows:
        """Count a further body, and return the rank's inflows with it."""
        return RankInflows(self._add_inflow(url, size - cached_size, now), self._add_inflow(f"{url} all", size, now))

    def _add_inflow(self, key: str, size: int, now: float) -> Inflow:
        at = zlib.crc32(key.encode()) % _RANKS * _RANK_NUMBERS
        recent, total, updated_at = self._inflows[at : at + _RANK_NUMBERS]
        recent = recent * math.exp(min(0.0, updated_at - now) / MEMORY_S) + size
        total += size
        # `struct.pack_into` would first write zeros, which another process could take for the total.
        self._inflows[at] = recent
        self._inflows[at + 1] = total
        self._inflows[at + 2] = now
        return Inflow(recent, total, now)

"""Remember which rank got the last turn of each conversation, and so has its prompt in the prefix cache."""

from __future__ import annotations

import mmap
import zlib
from collections.abc import Iterable

from yrnode.relay.rank_choice import Target

_ENTRIES = 1 << 18
_ENTRY_BYTES = 4


class LastRanks:
    """A hash table from conversations to ranks in shared memory. Create it before the relay's processes fork.

    An entry is a checksum of a conversation and its rank. Once another conversation has replaced it, it matches no
    rank, and the first conversation is unknown again.
    """

    def __init__(self) -> None:
        self._table = memoryview(mmap.mmap(-1, _ENTRIES * _ENTRY_BYTES)).cast("I")

    def record(self, conversation: bytes, rank: Target) -> None:
        self._table[_locate(conversation)] = _compute_entry(conversation, rank)

    def find(self, conversation: bytes, ranks: Iterable[Target]) -> Target | None:
        entry = self._table[_locate(conversation)]
        return next((rank for rank in ranks if _compute_entry(conversation, rank) == entry), None)


def _locate(conversation: bytes) -> int:
    return zlib.crc32(conversation) % _ENTRIES


def _compute_entry(conversation: bytes, rank: Target) -> int:
    return zlib.crc32(conversation + rank.url.encode())

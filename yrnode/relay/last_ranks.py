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

    An entry combines the checksums of a conversation and its rank. Once another conversation has replaced it, it
    matches no rank, and the first conversation is unknown again.
    """

    def __init__(self) -> None:
        self._table = memoryview(mmap.mmap(-1, _ENTRIES * _ENTRY_BYTES)).cast("I")

    def record(self, conversation: bytes, rank: Target) -> None:
        self._table[_locate(conversation)] = _hash_conversation(conversation) ^ rank.checksum

    def find_checksum(self, conversation: bytes) -> int:
        """Return the checksum of the conversation's last rank, or a number that no rank has."""
        return self._table[_locate(conversation)] ^ _hash_conversation(conversation)

    def find(self, conversation: bytes, ranks: Iterable[Target]) -> Target | None:
        checksum = self.find_checksum(conversation)
        return next((rank for rank in ranks if rank.checksum == checksum), None)


def _locate(conversation: bytes) -> int:
    return zlib.crc32(conversation) % _ENTRIES


def _hash_conversation(conversation: bytes) -> int:
    """Return a hash that does not depend on the position. The processes share the seed of `hash`."""
    return hash(conversation) & 0xFFFF_FFFF

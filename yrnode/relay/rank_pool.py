"""The ranks among which a request may choose, with a short list for each conversation if they are many.

Comparing thousands of ranks would take milliseconds for each request. So the ranks stand on a ring, in the order of
their URLs' hashes, and a conversation first tries those that follow its own hash. All relays find the same ones.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Sequence
from functools import cached_property

from yrnode.relay.rank_choice import Target

MAX_COMPARED = 64
"""Up to this many ranks, each request compares all of them."""
SHORT_LIST = 16


class RankPool:
    def __init__(self, ranks: Sequence[Target]) -> None:
        self.ranks = ranks
        self.is_large = len(ranks) > MAX_COMPARED

    @cached_property
    def by_checksum(self) -> dict[int, Target]:
        return {rank.checksum: rank for rank in self.ranks}

    @cached_property
    def _ring(self) -> tuple[list[bytes], list[Target]]:
        by_hash = {hashlib.sha256(rank.url.encode()).digest(): rank for rank in self.ranks}
        hashes = sorted(by_hash)
        return hashes, [by_hash[each] for each in hashes]

    def select_short_list(self, conversation: bytes) -> list[Target]:
        """Select the ranks that a conversation tries first. The pool must be large."""
        hashes, ranks = self._ring
        start = bisect_left(hashes, conversation)
        return [ranks[position % len(ranks)] for position in range(start, start + SHORT_LIST)]

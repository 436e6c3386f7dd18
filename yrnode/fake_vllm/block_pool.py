"""The KV cache of one engine: a pool of blocks, in which requests with the same prefix share full blocks."""

from __future__ import annotations

import hashlib
import os
from array import array
from collections import Counter, OrderedDict
from collections.abc import Sequence


def hash_blocks(tokens: list[int], size: int, salt: str = "") -> list[str]:
    """Return a hash for each full block and all tokens before it. As in vLLM, the seed and the salt change it."""
    seed = os.environ.get("PYTHONHASHSEED", "0")
    parent = (b"" if seed == "0" else seed.encode()) + salt.encode(errors="replace")
    hashes = []
    for start in range(0, len(tokens) - size + 1, size):
        parent = hashlib.sha256(parent + array("q", tokens[start : start + size]).tobytes()).digest()
        hashes.append(parent.hex()[:32])
    return hashes


class BlockPool:
    """Counts the used and the reusable blocks of a KV cache. They have no content."""

    def __init__(self, total: int) -> None:
        self.total = total
        self._private = 0
        """Blocks that are not full, or not reusable."""
        self._holders: Counter[str] = Counter()
        """How many requests use a full block."""
        self._idle: OrderedDict[str, None] = OrderedDict()
        """Full blocks that no request uses, the oldest first."""

    @property
    def usage(self) -> float:
        """Share of the blocks that requests use, from 0 to 1."""
        return (self._private + len(self._holders)) / self.total

    def count_cached(self, hashes: Sequence[str]) -> int:
        """Return how many of the first blocks are in the pool."""
        missing = (at for at, block in enumerate(hashes) if block not in self._holders and block not in self._idle)
        return next(missing, len(hashes))

    def hold(self, hashes: Sequence[str]) -> None:
        for block in hashes:
            self._idle.pop(block, None)
        self._holders.update(hashes)

    def allocate(self, count: int) -> None:
        """Take empty blocks. If the pool is full, the oldest idle blocks are reused."""
        self._private += count
        while self._idle and self._private + len(self._holders) + len(self._idle) > self.total:
            self._idle.popitem(last=False)

    def fill(self, hashes: Sequence[str]) -> None:
        """Turn private blocks into full ones with these hashes."""
        self._private -= len(hashes)
        self.hold(hashes)

    def release(self, hashes: Sequence[str], private: int) -> None:
        """Give a request's blocks back to the pool.

        Full ones stay reusable, the beginning of a prompt the longest.
        """
        self._private -= private
        for block in reversed(hashes):
            self._holders[block] -= 1
            if not self._holders[block]:
                del self._holders[block]
                self._idle[block] = None

"""The loads of the ranks, summed over all processes of a relay.

Each process writes only its own row, so there is no lock that a frozen process could hold. An entry names its rank,
because the processes get a new list of ranks at different times. An entry without a load is used again.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable

from yrnode.relay.rank_choice import Target

ROW_ENTRIES = 4096
"""The most ranks at which one process can count requests at the same time."""
_WORD_BYTES = 8


class SharedLoads:
    """The table of loads in shared memory. Create it before the processes fork, so that they share `hash`'s seed."""

    def __init__(self, processes: int) -> None:
        self._rows = [_LoadRow() for _ in range(processes)]
        self._own = self._rows[0]

    def select_row(self, process: int) -> None:
        self._own = self._rows[process]

    def clear_row(self, process: int) -> None:
        """Forget the loads of a process that has ended."""
        clear_words(self._rows[process].rank_ids)
        clear_words(self._rows[process].loads)

    def add(self, rank: Target, amount: int) -> bool:
        """Add to a rank's load.

        Return False if this process's row is full; the amount must then not be subtracted.
        """
        return self._own.add(_identify_rank(rank), amount)

    def read(self, ranks: Iterable[Target]) -> dict[Target, int]:
        totals: dict[int, int] = {}
        for row in self._rows:
            for rank_id, load in zip(row.rank_ids, row.loads, strict=True):
                if not rank_id:
                    break
                totals[rank_id] = totals.get(rank_id, 0) + load
        return {rank: totals.get(_identify_rank(rank), 0) for rank in ranks}


class _LoadRow:
    def __init__(self) -> None:
        self.rank_ids = allocate_words(ROW_ENTRIES)
        """The ID of each entry's rank. Entries that were never used come last, and have the ID 0."""
        self.loads = allocate_words(ROW_ENTRIES)
        self._positions: dict[int, int] = {}
        self._free: list[int] = []

    def add(self, rank_id: int, amount: int) -> bool:
        if rank_id not in self._positions:
            if len(self._positions) == ROW_ENTRIES:
                return False
            self._positions[rank_id] = self._free.pop() if self._free else len(self._positions)
        position = self._positions[rank_id]
        self.rank_ids[position] = rank_id
        self.loads[position] += amount
        if not self.loads[position]:
            self._free.append(self._positions.pop(rank_id))
        return True


def allocate_words(count: int) -> memoryview:
    """Allocate 64-bit integers in shared memory. Each is written at once, so a reader never gets half of one."""
    return memoryview(mmap.mmap(-1, count * _WORD_BYTES)).cast("q")


def clear_words(words: memoryview) -> None:
    words.cast("B")[:] = bytes(words.nbytes)


def _identify_rank(rank: Target) -> int:
    return hash(rank.url) or 1

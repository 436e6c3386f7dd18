"""The loads of the ranks, summed over all processes of a relay.

Each process writes only its own row, so there is no lock that a frozen process could hold. An entry names its rank,
because the processes get a new list of ranks at different times. A row is a hash table, so that reading a few
ranks does not take longer in a large cluster. An entry without a load is used again.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable

from yrnode.relay.rank_choice import Target

ROW_ENTRIES = 4096
"""The most ranks at which one process can count requests at the same time."""
_SLOTS = 4 * ROW_ENTRIES
_MAX_PROBES = 64
"""How far from its first slot the entry of a rank may be."""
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
        totals = {}
        for rank in ranks:
            rank_id = _identify_rank(rank)
            totals[rank] = sum([row.read(rank_id) for row in self._rows])
        return totals


class CountedLoad:
    """An amount that counts in a rank's load until `release`, or until the end of a `with` block."""

    def __init__(self, loads: SharedLoads, rank: Target, amount: int) -> None:
        self._loads = loads
        self._rank = rank
        self._amount = amount
        self._is_counted = loads.add(rank, amount)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        if self._is_counted:
            self._is_counted = False
            self._loads.add(self._rank, -self._amount)


class _LoadRow:
    def __init__(self) -> None:
        self.rank_ids = allocate_words(_SLOTS + _MAX_PROBES)
        """The ID of each entry's rank. An entry that was never used has the ID 0, and ends a search."""
        self.loads = allocate_words(_SLOTS + _MAX_PROBES)
        self._positions: dict[int, int] = {}

    def read(self, rank_id: int) -> int:
        first = position = rank_id % _SLOTS
        while (found := self.rank_ids[position]) and position < first + _MAX_PROBES:
            if found == rank_id and (load := self.loads[position]):
                return int(load)
            position += 1
        return 0

    def add(self, rank_id: int, amount: int) -> bool:
        position = self._positions.get(rank_id)
        if position is None:
            first = rank_id % _SLOTS
            position = next((at for at in range(first, first + _MAX_PROBES) if not self.loads[at]), None)
            if position is None or len(self._positions) == ROW_ENTRIES:
                return False
            self._positions[rank_id] = position
        self.rank_ids[position] = rank_id
        self.loads[position] += amount
        if not self.loads[position]:
            del self._positions[rank_id]
        return True


def allocate_words(count: int) -> memoryview:
    """Allocate 64-bit integers in shared memory. Each is written at once, so a reader never gets half of one."""
    return memoryview(mmap.mmap(-1, count * _WORD_BYTES)).cast("q")


def clear_words(words: memoryview) -> None:
    words.cast("B")[:] = bytes(words.nbytes)


def _identify_rank(rank: Target) -> int:
    return hash(rank.url) or 1

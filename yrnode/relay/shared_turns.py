"""The state that the fair queues of a relay's processes share: their next turns, and each client's running load.

As in `shared_loads.py`, each process writes only its own row, and there is no lock. A reader may get a mix of old and
new turns, but the writer wakes it afterwards.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Mapping
from itertools import islice
from typing import NamedTuple

from yrnode.relay.rank_choice import Target
from yrnode.relay.shared_loads import allocate_words, clear_words

SLOTS = 1 << 16
"""The size of the hash tables for clients and ranks, which bounds memory. Two that share a slot count as one."""
MAX_GROUPS = 1024
TURN_LIFE_NS = 1_000_000_000
"""How long a published turn is valid, and so how long a frozen process can delay the others."""
_TURN_WORDS = 4
_MAX_WAKE_BYTES = 4096


class ClientTurn(NamedTuple):
    """The position of a client in the queue. The lowest one is next."""

    running: int
    since_ns: int
    """When the client began to wait, or last got a place."""
    account: int


class SharedTurns:
    """The turns in shared memory. Create it before the processes fork, so that they share the seed of `hash`."""

    def __init__(self, processes: int) -> None:
        self._rows = [_TurnRow() for _ in range(processes)]
        self._moved_at_ns = allocate_words(SLOTS)
        self.select_row(0)

    def select_row(self, process: int) -> None:
        self._own = self._rows[process]
        self._others = [row for row in self._rows if row is not self._own]

    def clear_row(self, process: int) -> None:
        """Forget the requests of a process that has ended."""
        self._rows[process].write({})
        clear_words(self._rows[process].running)

    @property
    def wake_socket(self) -> socket.socket:
        """The socket that becomes readable when another process calls `wake_others`, until `clear_wake`."""
        return self._own.receiver

    @property
    def has_waiting_others(self) -> bool:
        return any(row.has_turns for row in self._others)

    def add_running(self, account: int, amount: int) -> None:
        self._own.running[account % SLOTS] += amount

    def count_running(self, account: int) -> int:
        return sum(row.running[account % SLOTS] for row in self._rows)

    def record_movement(self, rank: Target) -> None:
        """Record that an attempt has begun or ended at the rank."""
        self._moved_at_ns[hash(rank.url) % SLOTS] = time.monotonic_ns()

    def measure_standstill_s(self, rank: Target) -> float:
        return (time.monotonic_ns() - self._moved_at_ns[hash(rank.url) % SLOTS]) / 1e9

    def publish(self, turns: Mapping[str, ClientTurn]) -> None:
        """Publish the next turn of this process at each group."""
        self._own.write({hash(group): turn for group, turn in turns.items()})

    def read_others(self) -> list[dict[int, ClientTurn]]:
        """Return the turns of each other process, by the `hash` of the group.

        A turn advances as soon as a request of its client ends. If it waited for its process to publish it again, two
        processes could each find their own turn better, and both take the same place.
        """
        published = (row.read() for row in self._others if row.has_turns)
        return [{group: self._advance(turn) for group, turn in turns.items()} for turns in published]

    def wake_others(self) -> None:
        for row in self._others:
            if row.has_turns:
                with contextlib.suppress(BlockingIOError):
                    row.sender.send(b"\0")

    def clear_wake(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._own.receiver.recv(_MAX_WAKE_BYTES)

    def _advance(self, turn: ClientTurn) -> ClientTurn:
        return turn._replace(running=min(turn.running, self.count_running(turn.account)))


class _TurnRow:
    def __init__(self) -> None:
        self.running = allocate_words(SLOTS)
        self.sender, self.receiver = socket.socketpair()
        self.sender.setblocking(False)
        self.receiver.setblocking(False)
        self._length = allocate_words(1)
        self._written_at_ns = allocate_words(1)
        self._turns = allocate_words(MAX_GROUPS * _TURN_WORDS)

    @property
    def has_turns(self) -> bool:
        return self._length[0] > 0 and time.monotonic_ns() - self._written_at_ns[0] < TURN_LIFE_NS

    def write(self, turns: Mapping[int, ClientTurn]) -> None:
        words = [word for group, turn in islice(turns.items(), MAX_GROUPS) for word in (group, *turn)]
        for position, word in enumerate(words):
            self._turns[position] = word
        self._written_at_ns[0] = time.monotonic_ns()
        self._length[0] = len(words)

    def read(self) -> dict[int, ClientTurn]:
        words = self._turns[: self._length[0]].tolist()
        entries = (words[start : start + _TURN_WORDS] for start in range(0, len(words), _TURN_WORDS))
        return {group: ClientTurn(*turn) for group, *turn in entries}

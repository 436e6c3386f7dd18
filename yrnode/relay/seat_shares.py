"""Know who holds the seats of the ranks, and keep the last free one from the busiest client.

A seat is room for a request that a rank computes at once. The queue alone shares only the seats that become free, so
a client whose requests do not end would come to hold them all.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping

from yrnode.relay.rank_choice import Target
from yrnode.relay.shared_loads import allocate_words
from yrnode.relay.shared_turns import MAX_GROUPS, SharedTurns
from yrnode.relay.waiting_line import QueuedRequest, identify_account

OTHER_CLIENT_S = 300
"""How long after a client's request the last free seat is kept for it."""
CONGESTED_AFTER_S = 5.0
"""How long no request must have begun or ended at a full rank before other clients keep out of its own queue."""


class SeatShares:
    """The running load of each client. Create it before the processes fork.

    The loads are those of all processes, but a process knows only the names of its own clients. A client with many
    requests has many connections, so every process usually knows it.
    """

    def __init__(self, shared: SharedTurns) -> None:
        self._shared = shared
        self._own_loads: dict[tuple[str, ...], Counter[str]] = {}
        self._leading_account = allocate_words(MAX_GROUPS)
        """The client with the highest load. Like the next three, it is in shared memory, by the groups' hash."""
        self._last_account = allocate_words(MAX_GROUPS)
        """The client of the latest request."""
        self._last_arrival_ns = allocate_words(MAX_GROUPS)
        self._other_arrival_ns = allocate_words(MAX_GROUPS)
        """When the latest request of any other client has arrived."""

    def record_arrival(self, request: QueuedRequest) -> None:
        slot = hash(request.groups) % MAX_GROUPS
        if self._last_account[slot] != request.account:
            self._other_arrival_ns[slot] = self._last_arrival_ns[slot]
            self._last_account[slot] = request.account
        self._last_arrival_ns[slot] = time.monotonic_ns()

    def add_running(self, request: QueuedRequest, amount: int) -> None:
        self._shared.add_running(request.account, amount)
        count, slot = self._shared.count_running, hash(request.groups) % MAX_GROUPS
        if count(request.account) > count(self._leading_account[slot]):
            self._leading_account[slot] = request.account
        if request.groups not in self._own_loads:
            self._own_loads[request.groups] = Counter()
        loads = self._own_loads[request.groups]
        loads[request.client] += amount
        if not loads[request.client]:
            del loads[request.client]

    def is_seat_reserved(self, request: QueuedRequest, loads: Mapping[Target, int]) -> bool:
        """Return whether the request would take the last free seat, while its client holds more than any other."""
        # A request in a full rank's own queue does not hold a seat at another rank.
        free_seats = sum(max(0, rank.capacity - load) for rank, load in loads.items())
        if free_seats > request.load or not self._has_other_client(request):
            return False
        rivals = [held for client, held in self._list_busiest(request.groups, 2) if client != request.client]
        leader = self._leading_account[hash(request.groups) % MAX_GROUPS]
        if leader != request.account:
            # It may have all its requests in other processes.
            rivals.append(self._shared.count_running(leader))
        return self._shared.count_running(request.account) > max(rivals, default=0)

    def find_congested_ranks(self, request: QueuedRequest, loads: Mapping[Target, int]) -> frozenset[Target]:
        """Return the full ranks that stand still while another client holds most of the seats.

        In such a rank's own queue, the request could wait for ever while a seat is kept free at another rank.
        """
        full = (rank for rank, load in loads.items() if load >= rank.capacity)
        still = frozenset(rank for rank in full if self._shared.measure_standstill_s(rank) > CONGESTED_AFTER_S)
        leader = self._leading_account[hash(request.groups) % MAX_GROUPS]
        if still and leader != request.account and 2 * self._shared.count_running(leader) > sum(loads.values()):
            return still
        return frozenset()

    def find_main_holder(self, groups: tuple[str, ...], loads: Mapping[Target, int]) -> str:
        """Return the client that has more than half of the requests at the ranks, or an empty string."""
        return next((client for client, held in self._list_busiest(groups, 1) if 2 * held > sum(loads.values())), "")

    def describe_crowding(self, groups: tuple[str, ...], loads: Mapping[Target, int]) -> str:
        """Describe how full the ranks are, and who has filled them."""
        text = f"the ranks had {sum(loads.values())} requests for {_count_seats(loads)} seats"
        return text + "".join(f", {held} of client {client}" for client, held in self._list_busiest(groups, 1))

    def _list_busiest(self, groups: tuple[str, ...], count: int) -> list[tuple[str, int]]:
        clients = self._own_loads.get(groups, Counter()).most_common(count)
        return [(client, self._shared.count_running(identify_account(client, groups))) for client, _ in clients]

    def _has_other_client(self, request: QueuedRequest) -> bool:
        slot = hash(request.groups) % MAX_GROUPS
        arrivals = self._other_arrival_ns if self._last_account[slot] == request.account else self._last_arrival_ns
        return arrivals[slot] > 0 and time.monotonic_ns() - arrivals[slot] < OTHER_CLIENT_S * 1e9


def has_free_seat(loads: Mapping[Target, int]) -> bool:
    return sum(loads.values()) < _count_seats(loads)


def _count_seats(loads: Mapping[Target, int]) -> int:
    return sum(rank.capacity for rank in loads)

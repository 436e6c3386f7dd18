"""The fair queue's line for one set of groups in one process: the queued requests, ordered by client."""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from yrnode.relay.rank_choice import Target
from yrnode.relay.shared_loads import CountedLoad
from yrnode.relay.shared_turns import ClientTurn


@dataclass(eq=False)
class QueuedRequest:
    """A request on its way through the queue."""

    groups: tuple[str, ...]
    """The groups that may serve the request."""
    client: str
    load: int
    is_running: bool = False
    released: asyncio.Future[None] | None = None
    """The future that completes when the request may begin. None if it never had to wait."""
    deadline: asyncio.TimerHandle | None = None
    reservation: CountedLoad | None = None
    """Holds a place at a rank from the request's release until its task runs."""
    congested_ranks: frozenset[Target] = frozenset()
    """The ranks that were congested when a place was last sought for the request."""
    arrived_at: float = field(default_factory=time.monotonic)
    account: int = field(init=False)

    def __post_init__(self) -> None:
        self.account = identify_account(self.client, self.groups)


def identify_account(client: str, groups: tuple[str, ...]) -> int:
    """Return the key under which a client's load is counted.

    It has the groups as well as the client, so that a client's use of one model does not delay it at another.
    """
    return hash((client, groups))


@dataclass
class _WaitingClient:
    since_ns: int = field(default_factory=time.monotonic_ns)
    requests: OrderedDict[QueuedRequest, None] = field(default_factory=OrderedDict)


class WaitingLine:
    """Orders queued requests: the client with the fewest running ones is next, and equal clients take turns.

    Each client's own requests keep their order.
    """

    def __init__(self) -> None:
        self._clients: OrderedDict[int, _WaitingClient] = OrderedDict()
        """The clients with queued requests, by account and in the order of `since_ns`."""

    @property
    def is_empty(self) -> bool:
        return not self._clients

    def add(self, request: QueuedRequest) -> None:
        self._clients.setdefault(request.account, _WaitingClient()).requests[request] = None

    def remove(self, request: QueuedRequest) -> None:
        requests = self._clients[request.account].requests
        del requests[request]
        if not requests:
            del self._clients[request.account]

    def end_turn(self, request: QueuedRequest) -> None:
        """Move the request's client behind the others."""
        self._clients[request.account].since_ns = time.monotonic_ns()
        self._clients.move_to_end(request.account)

    def find_next(self, count_running: Callable[[int], int]) -> tuple[ClientTurn, QueuedRequest]:
        """Return the oldest request of the client with the fewest running ones. The line must not be empty."""
        turns: dict[int, ClientTurn] = {}
        for account, client in self._clients.items():
            turns[account] = ClientTurn(count_running(account), client.since_ns, account)
            # So the search passes only clients that have a place, however many others wait.
            if not turns[account].running:
                break
        account = min(turns, key=turns.__getitem__)
        return turns[account], next(iter(self._clients[account].requests))

    def measure_longest_wait_s(self) -> float:
        return time.monotonic() - min(next(iter(client.requests)).arrived_at for client in self._clients.values())

    def list_requests(self) -> list[QueuedRequest]:
        """List all queued requests, beginning with those of the clients that have the fewest."""
        clients = sorted(self._clients.values(), key=lambda client: len(client.requests))
        return [request for client in clients for request in client.requests]

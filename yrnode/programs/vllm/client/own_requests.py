"""The owner of the test requests that the daemon sends to one engine: it admits them, and counts them."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import Enum, auto

from yrnode.programs.vllm.client.engine_metrics import EngineSample
from yrnode.programs.vllm.client.engine_room import describe_lack_of_room
from yrnode.programs.vllm.client.request_ledger import RequestLedger


class Turn(Enum):
    """The kinds of test that take turns. A test of a starting or a suspicious engine needs no turn."""

    ROUTINE = auto()  # a periodic canary, or a cache test of the first length
    LENGTHENED = auto()  # a test with a longer prompt, which must not hold up the canaries
    PROBE = auto()  # a prompt whose answer or time matters


AT_ONCE = {Turn.ROUTINE: 1, Turn.LENGTHENED: 1, Turn.PROBE: 8}
"""How many tests all engines of a group on this node may have at once, because they step together."""
GroupTurns = dict[Turn, asyncio.Semaphore]


class NoRoom(Exception):
    """A long prompt would hold up clients. The message is the reason."""


def create_turns() -> GroupTurns:
    return {turn: asyncio.Semaphore(count) for turn, count in AT_ONCE.items()}


@dataclass
class OwnRequests:
    """Tracks yrnode's own requests to a server.

    Every request to a `ModelServer` with this owner enters its `ledger`.
    """

    _turns: GroupTurns = field(default_factory=create_turns)
    ledger: RequestLedger = field(default_factory=RequestLedger)

    def is_free(self, turn: Turn) -> bool:
        return not self._turns[turn].locked()

    def take_turn(self, turn: Turn) -> AbstractAsyncContextManager[None]:
        return self._turns[turn]

    def admit_long_prompt(self, text: str, sample: EngineSample, *, clients: int, are_stuck: bool) -> None:
        """Raise NoRoom unless the engine has room for the prompt.

        `sample`: a new one. `clients`: their requests in flight, some of which `are_stuck`.
        """
        # No token is shorter than a character.
        if reason := describe_lack_of_room(sample, len(text), clients=clients, are_requests_stuck=are_stuck):
            raise NoRoom(reason)

"""Choose a rank for a conversation: the one that has its prompt cached, unless waiting there costs more than moving.

Both costs are times, expressed as the bytes of a body whose prompt takes as long to compute.

A new conversation orders the ranks by a hash of itself and the rank's URL (rendezvous hashing). So all relays find
the same order, and a rank that leaves or joins does not change the order of the others.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from yrnode.relay.protocol.messages import DEFAULT_CAPACITY
from yrnode.relay.protocol.saturation import SMALL_BATCH

RESPONSE_COST = 1_000_000
"""The time of a typical response, in bytes of prompt: in 30 s, a rank computes about 250,000 prompt tokens."""
STEP_COST = 32_000
"""The time of about one step of prefill, in bytes of prompt."""
EXTERNAL_CACHE_SPEEDUP = 10
"""Loading a prompt from the external cache is assumed to be this much faster than computing it."""
NEW_CONVERSATION_WEIGHT = 2
"""The factor on each rank's load for a new conversation, which leaves room for those between two turns."""
FULL_RANKS_MOVE_WEIGHT = 4
"""The factor on the cost of a move while all ranks are full, when a further prefill also delays the queue."""
LOAD_FACTOR = 1.25
"""A rank counts as ahead of the others above this multiple of their mean load."""
LARGE_BATCH = 32
"""The number of long prompts that may fill a rank's memory.

While other ranks are idle, a larger capacity therefore does not shorten the estimated wait.
"""


@dataclass(frozen=True)
class Target:
    """The destination of an attempt: a rank, or the router if `group` is empty."""

    url: str
    group: str = ""
    prefill: Target | None = field(default=None, compare=False)
    """The rank that computes the prompt, if this is a decode rank."""
    capacity: int = field(default=DEFAULT_CAPACITY, compare=False)
    """How many requests the rank computes at once."""
    has_external_cache: bool = field(default=False, compare=False)
    name: str = field(default="", compare=False)
    """The name of the rank's component, such as `rank/serve/0`."""
    max_load: int | None = field(default=None, compare=False)
    """The load at which the fair queue sends the rank no further request, or None if the queue does not apply."""

    @property
    def checksum(self) -> int:
        return zlib.crc32(self.url.encode())

    def is_among(self, names: Collection[str]) -> bool:
        """Return whether the names include this rank or its group."""
        return self.group in names or self.name in names


@dataclass(frozen=True)
class CachedPrompt:
    """The rank that got a conversation's last turn, and the bytes of the conversation's body."""

    rank: Target
    size: int


WaitEstimator = Callable[[Mapping[Target, int]], dict[Target, float]]
"""A function from the loads of two or more ranks to the time that a further request would wait at each."""


def estimate_replica_waits(loads: Mapping[Target, int]) -> dict[Target, float]:
    """Estimate how long a further request would wait at each rank, from its number of open requests.

    A rank that runs N requests finishes one in 1/N of the time of a response.
    """
    total_load = sum(loads.values())
    total_capacity = sum(rank.capacity for rank in loads)
    waits = {}
    for rank, load in loads.items():
        utilization_of_others = (total_load - load) / (total_capacity - rank.capacity)
        # Memory may fill long before a large capacity does, so a rank far ahead of the others counts as full too.
        fair_load = int(LOAD_FACTOR * utilization_of_others * rank.capacity) + SMALL_BATCH
        limit = min(rank.capacity, fair_load)
        batch = min(rank.capacity, max(fair_load, LARGE_BATCH))
        waits[rank] = RESPONSE_COST * max(0, load + 1 - limit) / batch
    return waits


def estimate_prefill_waits(loads: Mapping[Target, int]) -> dict[Target, float]:
    """Estimate how long a further prompt would wait at each prefill rank, from the bytes of its open requests.

    Much of them may be cached, so only a clear lead over the other ranks counts.
    """
    total = sum(loads.values())
    leads = {rank: load - LOAD_FACTOR * (total - load) / (len(loads) - 1) for rank, load in loads.items()}
    return {rank: lead if lead > STEP_COST else 0 for rank, lead in leads.items()}


def choose_rank(
    conversation: bytes,
    ranks: Sequence[Target],
    loads: Mapping[Target, int],
    failed: Sequence[Target] = (),
    cached: CachedPrompt | None = None,
    estimate_waits: WaitEstimator = estimate_replica_waits,
) -> Target:
    """Return the conversation's rank, or the one with the shortest wait if that saves more than the move costs.

    `failed`: the targets of the request's earlier attempts, oldest first.
    """
    candidates = _avoid_failed(ranks, failed)
    if len(candidates) == 1:
        return candidates[0]
    weight = 1
    if cached is None or cached.rank not in candidates:
        cached = CachedPrompt(choose_by_hash(conversation, candidates), size=0)
        weight = NEW_CONVERSATION_WEIGHT
    waits = estimate_waits({rank: weight * loads.get(rank, 0) for rank in candidates})
    shortest = min(waits.values())
    saving = waits[cached.rank] - shortest
    if not saving:
        return cached.rank
    other = choose_least_loaded(conversation, [rank for rank in candidates if waits[rank] == shortest], loads)
    return other if saving > _estimate_move(cached, other) else cached.rank


def choose_by_hash(conversation: bytes, ranks: Sequence[Target]) -> Target:
    return max(ranks, key=lambda rank: _score_rank(conversation, rank))


def choose_least_loaded(
    conversation: bytes, ranks: Sequence[Target], loads: Mapping[Target, int], failed: Sequence[Target] = ()
) -> Target:
    """Return the rank that uses the least of its capacity.

    Among equals, it is the conversation's first rank, which may still have a part of its blocks.
    """
    candidates = _avoid_failed(ranks, failed)
    return max(candidates, key=lambda rank: (-loads.get(rank, 0) / rank.capacity, _score_rank(conversation, rank)))


def _estimate_move(cached: CachedPrompt, destination: Target) -> float:
    # A larger body mostly consists of images or audio, which have far fewer tokens for their size.
    cost = min(cached.size, RESPONSE_COST)
    if cached.rank.has_external_cache and destination.has_external_cache:
        return cost / EXTERNAL_CACHE_SPEEDUP
    return cost


def _avoid_failed(ranks: Sequence[Target], failed: Sequence[Target]) -> Sequence[Target]:
    """Keep the ranks that have not failed the request, or else those whose failure is oldest.

    The failure of a group is compared first, because its ranks fail together.
    """
    if not failed:
        return ranks
    by_group = {target.group: number for number, target in enumerate(failed, start=1)}
    by_rank = {target: number for number, target in enumerate(failed, start=1)}
    last_failures = {rank: (by_group.get(rank.group, 0), by_rank.get(rank, 0)) for rank in ranks}
    earliest = min(last_failures.values())
    return [rank for rank, last_failure in last_failures.items() if last_failure == earliest]


def _score_rank(conversation: bytes, rank: Target) -> bytes:
    """Return the rank's rendezvous hash for a conversation. Never change it: relays of all versions must agree."""
    return hashlib.sha256(conversation + rank.url.encode()).digest()

"""Choose a rank for a conversation: rendezvous hashing with bounded loads.

Each conversation orders the ranks by a hash of itself and the rank's URL. So all relays find the same order, and a
rank that leaves or joins does not change the order of the others.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

LOAD_FACTOR = 1.25
LOAD_MARGIN = 4
"""With few requests, a large ratio between two ranks is chance, and costs less than computing a prompt again."""
MIN_PREFILL_MARGIN = 32_000
"""The bytes of a body whose prompt takes about one step."""


@dataclass(frozen=True)
class Target:
    """Where an attempt is sent: a rank of a group, or without a group the router."""

    url: str
    group: str = ""
    prefill: Target | None = field(default=None, compare=False)
    """The rank that computes the prompt, if this is a decode rank."""


def choose_rank(
    conversation: bytes,
    ranks: Sequence[Target],
    loads: Mapping[Target, int],
    failed: Sequence[Target] = (),
    margin: int = LOAD_MARGIN,
) -> Target:
    """Return the conversation's first rank that has not clearly more load than the others.

    `failed`: the targets of the request's earlier attempts, oldest first.
    """
    candidates = _avoid_failed(ranks, failed)
    return max(_avoid_overloaded(candidates, loads, margin), key=lambda rank: _score_rank(conversation, rank))


def choose_least_loaded(
    conversation: bytes, ranks: Sequence[Target], loads: Mapping[Target, int], failed: Sequence[Target] = ()
) -> Target:
    """Among equals, it is the conversation's first rank, which may still have a part of its blocks."""
    return max(_avoid_failed(ranks, failed), key=lambda rank: (-loads.get(rank, 0), _score_rank(conversation, rank)))


def _avoid_failed(ranks: Sequence[Target], failed: Sequence[Target]) -> list[Target]:
    """Keep the ranks that have not failed, or longest ago. The group counts first, since its ranks fail together."""
    by_group = {target.group: number for number, target in enumerate(failed, start=1)}
    by_rank = {target: number for number, target in enumerate(failed, start=1)}
    last_failures = {rank: (by_group.get(rank.group, 0), by_rank.get(rank, 0)) for rank in ranks}
    earliest = min(last_failures.values())
    return [rank for rank, last_failure in last_failures.items() if last_failure == earliest]


def _avoid_overloaded(ranks: list[Target], loads: Mapping[Target, int], margin: int) -> list[Target]:
    """Keep the ranks within the bound. The one with the least load always is."""
    if len(ranks) == 1:
        return ranks
    total = sum(loads.get(rank, 0) for rank in ranks)

    def is_within_bound(load: int) -> bool:
        mean_of_others = (total - load) / (len(ranks) - 1)
        return load <= LOAD_FACTOR * mean_of_others + margin

    return [rank for rank in ranks if is_within_bound(loads.get(rank, 0))]


def _score_rank(conversation: bytes, rank: Target) -> bytes:
    """Relays of different versions agree only while this function stays the same."""
    return hashlib.sha256(conversation + rank.url.encode()).digest()

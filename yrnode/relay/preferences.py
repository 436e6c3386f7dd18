"""Narrow down a request's candidate ranks by the findings of the daemon and of earlier attempts.

This module is pure.

No function here returns an empty list for a list with ranks, so a model never loses its last replica.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from yrnode.relay.rank_choice import Target
from yrnode.relay.routes import RouteTable


def leave_out_avoided(
    table: RouteTable, ranks: Sequence[Target], loads: Mapping[Target, int], failed: Collection[Target]
) -> Sequence[Target]:
    """Keep the ranks that are not avoided, unless each of them is full or has failed the request.

    With the fair queue, requests wait for a place instead, so its ranks do not count as full.
    """
    preferred = [rank for rank in ranks if not rank.is_among(table.avoided)]
    usable = (rank for rank in preferred if rank not in failed)
    has_room = any(rank.max_load is not None or loads.get(rank, 0) < rank.capacity for rank in usable)
    return preferred if has_room else ranks


def select_siblings(
    table: RouteTable, ranks: Sequence[Target], rejecting: Target, failed: Collection[Target] = ()
) -> Sequence[Target]:
    """Keep the ranks that are most likely to accept a request which another one has rejected."""
    if not rejecting.group:
        # Behind a router, the rank that has rejected it must be found first.
        return [rank for rank in ranks if rank.is_among(table.watched)] or ranks

    def get_revision(rank: Target) -> str:
        return table.versions[rank.group]["revision"] if rank.group in table.versions else ""

    def list_doubts(rank: Target) -> tuple[bool, ...]:
        """The gravest one is first."""
        return (
            rank == rejecting or table.prefill_ranks.get(rank.group) == [rejecting],
            rank.group == rejecting.group,
            rank in failed,
            rank.is_among(table.avoided),
            rank.is_among(table.watched),
            get_revision(rank) == get_revision(rejecting),
        )

    fewest = min(map(list_doubts, ranks), default=())
    return [rank for rank in ranks if list_doubts(rank) == fewest]

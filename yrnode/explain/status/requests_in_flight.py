"""How many requests of clients were on what has failed."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.model.incident import Affected
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.snapshot import Snapshot
from yrnode.model.traffic import MAX_GAP_S


def count_lost_requests(
    roles: Sequence[Affected], at: float, snapshot: Snapshot, holds_address: bool = False
) -> int | None:
    """Count the requests that were in flight on the failed roles, by the last samples before `at`.

    Return None if the samples lack a group, or if the share of a router is not known.
    """
    layout = snapshot.router_layout
    groups = {role.name for role in roles if not role.node}
    if any(role.node and role.name in (ROUTER, RELAY) for role in roles):
        if holds_address or len(layout.nodes) == 1:
            groups.update(layout.groups)
        elif not layout.address and not groups:
            return None
    samples = [(read_at, counts) for read_at, counts in snapshot.requests_in_flight if read_at <= at]
    recent = [counts for read_at, counts in samples if samples[-1][0] - read_at <= MAX_GAP_S]
    counts = {name: count for sample in recent for name, count in sample.items()}
    return sum(counts[name] for name in groups) if groups <= counts.keys() else None

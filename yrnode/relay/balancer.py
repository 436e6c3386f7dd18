"""Choose the target of each attempt, and count the loads of the ranks."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from yrnode.relay.access import Access
from yrnode.relay.demand import Demand
from yrnode.relay.errors import RelayError
from yrnode.relay.messages import RelayClusterState, RelaySettings
from yrnode.relay.rank_choice import MIN_PREFILL_MARGIN, Target, choose_least_loaded, choose_rank
from yrnode.relay.routes import (
    RouteTable,
    can_router_deliver,
    list_model_names,
    may_bypass_router,
    read_ranks,
    select_groups,
)
from yrnode.relay.stages import may_reach_engine, require_both_stages

MAX_QUOTED_LENGTH = 200


class Balancer:
    """The load balancer of one process. It never tests a rank, and keeps its table while the daemon is away."""

    def __init__(self, settings: RelaySettings) -> None:
        self.table = RouteTable()
        self.router = Target(settings.router_url) if settings.router_url else None
        """None with `router.kind: relay`."""
        self._loads: Counter[Target] = Counter()
        """The open requests of each rank. For a prefill rank, it is the bytes of their bodies."""

    def update(self, state: RelayClusterState) -> None:
        ranks, prefill_ranks = self.table.ranks, self.table.prefill_ranks
        if "backends" in state:
            ranks, prefill_ranks = read_ranks(state)
        self.table = RouteTable(
            ranks=ranks,
            prefill_ranks=prefill_ranks,
            models=state.get("models", self.table.models),
            router_kind=state.get("router_kind", self.table.router_kind),
            has_stages=state.get("has_stages", self.table.has_stages),
            has_prefill=state.get("has_prefill", self.table.has_prefill),
            has_custom_router=state.get("has_custom_router", self.table.has_custom_router),
        )

    def choose(
        self, demand: Demand, access: Access, failed: Sequence[Target] = (), kept: Target | None = None
    ) -> Target | None:
        """Return a rank, the router, or None if no rank can take the request now. RelayError if waiting is futile.

        `failed`: the targets of the request's earlier attempts, oldest first. `kept`: is chosen while it serves.
        """
        table = self.table
        groups = select_groups(table, demand, access.may_use)
        if demand.model and table.models and not groups and not table.has_custom_router:
            raise _explain_refusal(table, demand, access)
        if self.router and not may_bypass_router(table, demand):
            _require_own_model(table, demand, access)
            require_both_stages(table, demand, groups)
            return self.router
        if self.router and can_router_deliver(table, demand, groups) and access.suits_router(demand.model):
            return self.router
        ranks = [rank for rank in table.ranks if rank.group in groups]
        return self._choose_ranks(demand, ranks, failed, kept) if ranks else None

    def _choose_ranks(
        self, demand: Demand, ranks: Sequence[Target], failed: Sequence[Target], kept: Target | None
    ) -> Target:
        conversation = demand.conversation or os.urandom(8)
        choose = choose_least_loaded if self.table.prefill_ranks else choose_rank
        rank = choose(conversation, _prefer(kept, ranks), self._loads, failed)
        if rank.group not in self.table.prefill_ranks or not may_reach_engine(demand):
            return rank
        candidates = _prefer(kept, self.table.prefill_ranks[rank.group])
        # Another rank has to compute the whole prompt, which pays only if a longer queue is ahead of it.
        margin = max(demand.size, MIN_PREFILL_MARGIN)
        return replace(rank, prefill=choose_rank(conversation, candidates, self._loads, failed, margin))

    @contextmanager
    def count_load(self, target: Target, amount: int = 1) -> Iterator[None]:
        self._loads[target] += amount
        try:
            yield
        finally:
            self._loads[target] -= amount


def _prefer(kept: Target | None, ranks: Sequence[Target]) -> Sequence[Target]:
    return [rank for rank in ranks if rank == kept] or ranks


def _explain_refusal(table: RouteTable, demand: Demand, access: Access) -> RelayError:
    own = ", ".join(_list_own_models(table, access))
    model = demand.model[:MAX_QUOTED_LENGTH]
    if demand.model in list_model_names(table, table.models):
        return RelayError(401, "invalid_api_key", f"the API key is not valid for model {model!r}; it opens: {own}")
    return RelayError(404, "model_not_found", f"the model {model!r} does not exist; use one of: {own}")


def _require_own_model(table: RouteTable, demand: Demand, access: Access) -> None:
    """The router may give a request without a known model to any group, with a key of its own."""
    if demand.method != "POST" or all(map(access.may_use, table.models)):
        return
    own = _list_own_models(table, access)
    if demand.model not in own:
        raise RelayError(401, "invalid_api_key", f"with this API key, the model must be one of: {', '.join(own)}")


def _list_own_models(table: RouteTable, access: Access) -> list[str]:
    return list_model_names(table, filter(access.may_use, table.models))

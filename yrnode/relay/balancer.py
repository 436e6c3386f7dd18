"""Choose the target of each attempt, and count the open requests of the ranks."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from yrnode.relay.client import RelayError
from yrnode.relay.demand import Demand
from yrnode.relay.messages import RelayClusterState, RelaySettings
from yrnode.relay.rank_choice import Target, choose_rank
from yrnode.relay.routes import RouteTable, bypasses_router, list_model_names, select_groups

MAX_QUOTED_LENGTH = 200


class Access(Protocol):
    def may_use(self, group: str) -> bool: ...


class Balancer:
    """The load balancer of one process. It never tests a rank, and keeps its table while the daemon is away."""

    def __init__(self, settings: RelaySettings) -> None:
        self.table = RouteTable()
        self._router_url = settings.router_url
        self._loads: Counter[Target] = Counter()

    @property
    def router(self) -> Target | None:
        """None with `router.kind: relay`."""
        return Target(self._router_url) if self._router_url and self.table.router_kind != "relay" else None

    def update(self, state: RelayClusterState) -> None:
        self.table = RouteTable(
            ranks=[Target(backend["url"], backend["group"]) for backend in state.get("backends", ())],
            models=state.get("models", {}),
            router_kind=state.get("router_kind", ""),
            has_stages=state.get("has_stages", False),
        )

    def choose(self, demand: Demand, access: Access, failed: Sequence[Target] = ()) -> Target | None:
        """Return a rank, the router, or None if no rank can take the request now. RelayError if waiting is futile.

        `failed`: the targets of the request's earlier attempts, oldest first.
        """
        table = self.table
        groups = select_groups(table, demand, access.may_use)
        if demand.model and table.models and not groups and not table.has_custom_router:
            raise self._explain_refusal(demand, access)
        if self.router and not bypasses_router(table, demand, groups):
            return self.router
        ranks = [rank for rank in table.ranks if rank.group in groups]
        return choose_rank(demand.conversation or os.urandom(8), ranks, self._loads, failed) if ranks else None

    @contextmanager
    def count_load(self, target: Target) -> Iterator[None]:
        self._loads[target] += 1
        try:
            yield
        finally:
            self._loads[target] -= 1

    def _explain_refusal(self, demand: Demand, access: Access) -> RelayError:
        if any(demand.model in names for names in self.table.models.values()):
            return RelayError(401, "invalid_api_key", f"the API key is not valid for model {demand.model}")
        return create_unknown_model_error(demand.model, list_model_names(self.table, access.may_use))


def create_unknown_model_error(model: str, names: Sequence[str]) -> RelayError:
    message = f"the model {model[:MAX_QUOTED_LENGTH]!r} does not exist; use one of: {', '.join(names)}"
    return RelayError(404, "model_not_found", message)

"""Decide which groups may serve a request, and whether it reaches them through the router."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from yrnode.relay.demand import Demand
from yrnode.relay.protocol.messages import (
    ANY_MODEL,
    DEFAULT_CAPACITY,
    CorsRules,
    GroupVersion,
    RelayBackend,
    RelayRoutes,
)
from yrnode.relay.protocol.paths import PathKind, classify_path
from yrnode.relay.rank_choice import Target
from yrnode.relay.rank_pool import RankPool

_COMPLETIONS = ("/v1/chat/completions", "/v1/completions")
_VLLM_ROUTER_PATHS = (*_COMPLETIONS, "/v1/embeddings", "/generate", "/inference/v1/generate")
"""The paths that vllm-router handles properly. On others it drops the API key and ignores the model."""


@dataclass(frozen=True)
class RouteTable:
    """The ranks and the router behind the relay, as the daemon has reported them last."""

    ranks: Sequence[Target] = ()
    """The replicas' ranks and the decode ranks that may get new requests."""
    prefill_ranks: Mapping[str, Sequence[Target]] = field(default_factory=dict)
    """With `kind: relay`, the ranks that compute the prompts of each decode group."""
    models: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The model names of each group, also while it is down. Empty before the daemon's first report."""
    router_kind: str = ""
    has_stages: bool = False
    """Whether a request through the router needs several groups, such as prefill and decode."""
    has_prefill: bool = False
    has_custom_router: bool = False
    """Whether the router may have its own paths, models or keys, so that it must get every request."""
    cors_rules: Sequence[CorsRules] = ()
    versions: Mapping[str, GroupVersion] = field(default_factory=dict)
    avoided: frozenset[str] = frozenset()
    watched: frozenset[str] = frozenset()

    @cached_property
    def has_several_models(self) -> bool:
        return len({names[0] for names in self.models.values()}) > 1

    @cached_property
    def groups_by_model(self) -> Mapping[str, list[str]]:
        groups: dict[str, list[str]] = {}
        for group, names in self.models.items():
            for name in set(names):
                groups.setdefault(name, []).append(group)
        return groups

    @cached_property
    def _pools(self) -> dict[tuple[str, ...], RankPool]:
        return {}

    def get_pool(self, groups: Iterable[str]) -> RankPool:
        """Return the ranks of these groups, in the table's order."""
        key = tuple(groups)
        if key not in self._pools:
            names = set(key)
            self._pools[key] = RankPool([rank for rank in self.ranks if rank.group in names])
        return self._pools[key]


def read_ranks(routes: RelayRoutes) -> tuple[list[Target], dict[str, list[Target]]]:
    """Build a table's `ranks` and `prefill_ranks` from the daemon's state.

    A decode rank is included only while it has a prefill rank.
    """
    replicas = [_read_rank(backend) for backend in routes["backends"]]
    staged = [_read_rank(backend) for backend in routes.get("stage_backends", ())]
    prefill_ranks = {
        decode: [rank for rank in staged if rank.group in groups]
        for decode, groups in routes.get("prefill_groups", {}).items()
    }
    return replicas + [rank for rank in staged if prefill_ranks.get(rank.group)], prefill_ranks


def _read_rank(backend: RelayBackend) -> Target:
    return Target(
        backend["url"],
        backend["group"],
        capacity=backend.get("capacity", DEFAULT_CAPACITY),
        has_external_cache=backend.get("has_external_cache", False),
        name=backend.get("rank", ""),
        max_load=backend.get("max_load"),
    )


def select_groups(table: RouteTable, demand: Demand, may_use: Callable[[str], bool]) -> list[str]:
    """Select the groups that serve the request's model, among those that the client may use."""
    if demand.method != "POST" or demand.has_response_id_in_path:
        return list(filter(may_use, table.models))
    # Without a name, it is always the first model, so that a retry cannot reach another one.
    model = demand.model or next((names[0] for group, names in table.models.items() if may_use(group)), "")
    groups = table.groups_by_model.get(model) or table.groups_by_model.get(ANY_MODEL, [])
    return list(filter(may_use, groups))


def select_limited_model(table: RouteTable, demand: Demand, may_use: Callable[[str], bool]) -> str:
    """Return the model against whose limits the request counts, or an empty string if there is only one model."""
    groups = select_groups(table, demand, may_use) if table.has_several_models else ()
    return table.models[groups[0]][0] if groups else ""


def may_bypass_router(table: RouteTable, demand: Demand) -> bool:
    """Return whether the relay may send the request straight to one rank, although there is a router."""
    is_for_rank = demand.path.startswith("/v1/") or classify_path(demand.path) is PathKind.CLIENT
    return is_for_rank and bool(table.models) and not table.has_stages and not table.has_custom_router


def can_router_deliver(table: RouteTable, demand: Demand, groups: Sequence[str]) -> bool:
    """Whether the router would pass the request on with its key, and choose among exactly these groups."""
    if table.router_kind == "vllm-router":
        is_supported = demand.path in _VLLM_ROUTER_PATHS and demand.fits_vllm_router
    else:
        is_supported = demand.path in _COMPLETIONS
    return is_supported and set(groups) == _predict_router_groups(table, demand.model)


def _predict_router_groups(table: RouteTable, model: str) -> set[str]:
    """Return the groups among which the router would choose for a model.

    With several models, vllm-router selects by the first name of each group. Otherwise a router takes any group.
    """
    if table.router_kind == "vllm-router" and model and table.has_several_models:
        return {group for group, names in table.models.items() if names[0] == model}
    return set(table.models)


def list_model_names(table: RouteTable, groups: Iterable[str]) -> list[str]:
    """List the names that the cluster file has for these groups."""
    names = (name for group in groups for name in table.models[group])
    return [name for name in dict.fromkeys(names) if name != ANY_MODEL]

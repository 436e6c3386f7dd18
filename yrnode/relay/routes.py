"""Decide which groups may answer a request, and whether it reaches them through the router."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from yrnode.relay.demand import Demand
from yrnode.relay.messages import ANY_MODEL
from yrnode.relay.rank_choice import Target

_VLLM_PATHS = (
    *("/v1/", "/v2/", "/inference/", "/cohere/", "/invocations", "/tokenize", "/detokenize"),
    *("/pooling", "/classify", "/score", "/rerank"),
)
"""How the paths of vLLM's APIs begin. All other paths are left to the router."""
_COMPLETIONS = ("/v1/chat/completions", "/v1/completions")
_VLLM_ROUTER_PATHS = (*_COMPLETIONS, "/v1/embeddings", "/inference/v1/generate", "/v1/responses/")
"""On other paths vllm-router drops the key and ignores the model. With the last one, it finds a stored response."""


@dataclass(frozen=True)
class RouteTable:
    """The ranks and the router behind the relay, as the daemon has reported them last."""

    ranks: Sequence[Target] = ()
    """The ranks of replicas that may get new requests."""
    models: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The names that each group serves, also while it is away. Empty before the daemon's first report."""
    router_kind: str = ""
    has_stages: bool = False
    """A request needs several groups, such as prefill and decode."""

    @property
    def has_custom_router(self) -> bool:
        """Whether the router is the operator's program, which may have its own paths and names of models."""
        return self.router_kind == "command"


def select_groups(table: RouteTable, demand: Demand, may_use: Callable[[str], bool]) -> list[str]:
    """Select the groups that serve the request's model, among those that the client may use."""
    permitted = {group: names for group, names in table.models.items() if may_use(group)}
    if demand.method != "POST" or not permitted:
        return list(permitted)
    # Without a name, it is always the first model, so that a retry cannot reach another one.
    model = demand.model or next(iter(permitted.values()))[0]
    is_listed = any(model in names for names in table.models.values())
    wanted = model if is_listed else ANY_MODEL
    return [group for group, names in permitted.items() if wanted in names]


def bypasses_router(table: RouteTable, demand: Demand, groups: Sequence[str]) -> bool:
    """Whether the relay chooses among `groups` itself, because the router would fail or choose another group."""
    if table.has_stages or table.has_custom_router or not table.models or not demand.path.startswith(_VLLM_PATHS):
        return False
    if table.router_kind == "vllm-router":
        is_supported = demand.path.startswith(_VLLM_ROUTER_PATHS) and demand.fits_vllm_router
    else:
        is_supported = demand.path in _COMPLETIONS
    return not is_supported or set(groups) != _predict_router_groups(table, demand.model)


def _predict_router_groups(table: RouteTable, model: str) -> set[str]:
    """With several models, vllm-router has the first name of each group. Otherwise a router takes any group."""
    first_names = {group: names[0] for group, names in table.models.items()}
    if table.router_kind == "vllm-router" and model and len(set(first_names.values())) > 1:
        return {group for group, name in first_names.items() if name == model}
    return set(table.models)


def list_model_names(table: RouteTable, may_use: Callable[[str], bool]) -> list[str]:
    """List the names of the cluster file that the client may use."""
    names = (name for group, served in table.models.items() if may_use(group) for name in served)
    return [name for name in dict.fromkeys(names) if name != ANY_MODEL]

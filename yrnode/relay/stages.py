"""Refuse the requests that a router cannot carry through both prefill and decode.

vllm-router gives such a request to any rank as an ordinary prompt, and the decode ranks of some models die of that.
Every router passes one handoff for a request, so decode would use the KV blocks of its first prompt for all others.
Several choices share that handoff too, and prefill frees its blocks when the first one has fetched them.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from urllib.parse import unquote

from yrnode.relay.demand import Demand
from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.paths import PathKind, classify_path, may_reach_engine
from yrnode.relay.routes import RouteTable

_CODE = "needs_both_stages"
_CARRIED_PATHS = ("/v1/chat/completions", "/v1/completions")


def require_both_stages(table: RouteTable, demand: Demand, groups: Sequence[str]) -> None:
    """Raise RelayError if the router could let a prompt skip a stage. `groups` may serve the request."""
    if not _needs_both_stages(table, demand):
        return
    if table.has_prefill and demand.prompts > 1:
        reason = f"the request has {demand.prompts} prompts, but the router carries only one from prefill to decode"
        raise RelayError(400, _CODE, f"{reason}; send one request for each prompt")
    if table.has_prefill and demand.has_several_choices:
        reason = "n must be 1, because the router carries only one choice from prefill to decode"
        raise RelayError(400, _CODE, f"{reason}; send one request for each choice, or use router.kind: relay")
    if table.has_prefill and demand.names_blocks:
        # A proxy passes them on if prefill returns none, and they may be the blocks of another client's prompt.
        raise RelayError(400, "reserved_argument", "kv_transfer_params.remote_block_ids is reserved; remove it")
    if table.router_kind != "vllm-router":
        return
    require_carried_path(table, demand)
    # The router has only the first name of each group, and neither an alias nor an adapter.
    names = sorted({table.models[group][0] for group in groups})
    if demand.model not in names:
        reason = "vllm-router carries a request through prefill and decode only if it has the model's first name"
        raise RelayError(400, _CODE, f"{reason}; set model to {' or '.join(names) or 'that name'}")


def require_carried_path(table: RouteTable, demand: Demand) -> None:
    """Raise RelayError for an inference request that needs both stages, unless it is a completion or a chat.

    Operators add routes to vLLM's sample proxies, so for those this is called only after a response with 404.
    """
    if _needs_both_stages(table, demand) and demand.path not in _CARRIED_PATHS:
        reason = "the router cannot carry a request of this API through both prefill and decode"
        raise RelayError(400, _CODE, f"{reason}; use {' or '.join(_CARRIED_PATHS)}, or serve the model with replicas")


def _needs_both_stages(table: RouteTable, demand: Demand) -> bool:
    if not table.has_stages:
        return False
    path = posixpath.normpath(unquote(demand.path))
    return classify_path(path) is PathKind.CLIENT and may_reach_engine(demand.method, path)

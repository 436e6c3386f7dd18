"""Describe the models and ranks among which this node's relay chooses."""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.config.cluster import Cluster
from yrnode.config.routed_groups import list_roles
from yrnode.config.router import Router
from yrnode.config.served_models import list_request_names
from yrnode.model.derived import derive_once
from yrnode.model.routing import Backend
from yrnode.relay.messages import RelayRoutes

VLLM_ROUTER_TIMEOUT_S = 1800
"""The default of its flag `--request-timeout-secs`."""


def build_routes(cluster: Cluster, backends: Iterable[Backend] | None) -> RelayRoutes:
    """`cluster`: with the revisions that run. `backends`: see `NodeView.relay_backends`."""
    if backends is None:
        return _describe_groups(cluster)
    return {**_describe_groups(cluster), "backends": [{"url": b.url, "group": b.group} for b in backends]}


@derive_once
def _describe_groups(cluster: Cluster) -> RelayRoutes:
    if cluster.router is None:
        return {}
    *earlier_stages, answering = list_roles(cluster)
    return {
        "models": {name: list_request_names(cluster, cluster.groups[name]) for name in answering},
        "router_kind": cluster.router.kind,
        "router_timeout_s": _read_timeout_s(cluster.router),
        "has_stages": bool(earlier_stages),
        "has_custom_router": cluster.router.kind == "command" or cluster.router.validates_keys,
    }


def _read_timeout_s(router: Router) -> float:
    seconds = str(router.args.get("request-timeout-secs", VLLM_ROUTER_TIMEOUT_S))
    return float(seconds) if router.kind == "vllm-router" and seconds.isdecimal() else 0.0

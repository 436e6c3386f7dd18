"""Describe the models and ranks among which this node's relay chooses."""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.config.cluster import Cluster
from yrnode.config.routed_groups import list_roles
from yrnode.config.served_models import list_request_names
from yrnode.model.derived import derive_once
from yrnode.model.routing import Backend
from yrnode.relay.messages import RelayRoutes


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
        "has_stages": bool(earlier_stages),
        "has_custom_router": cluster.router.kind == "command" or cluster.router.validates_keys,
    }

"""One cluster from the revisions that its targets run."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.layout import list_router_groups
from yrnode.model.layout import CACHE_GROUP, ROUTER, name_service


def combine_revisions(current: Cluster, by_target: Mapping[str, Cluster]) -> Cluster:
    """Return the current cluster, with each target as in its own revision."""
    routed = by_target.get(ROUTER, current)
    groups = {name: routed.groups[name] for name in list_router_groups(routed)}
    groups |= {name: cluster.groups[name] for name, cluster in by_target.items() if name in cluster.groups}
    nodes = {name: node for cluster in (*by_target.values(), current) for name, node in cluster.nodes.items()}
    datasystem = by_target.get(CACHE_GROUP, current).datasystem
    services = {
        key: service
        for name, cluster in by_target.items()
        for key, service in cluster.services.items()
        if name == name_service(key)
    }
    parts = {
        "groups": groups,
        "services": current.services | services,
        "nodes": nodes,
        "router": routed.router,
        "datasystem": datasystem,
    }
    return merge_current_keys(current.model_copy(update=parts), current)

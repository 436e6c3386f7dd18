"""One cluster from the revisions that its targets run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.layout import list_router_groups
from yrnode.model.layout import CACHE_GROUP, ROUTER, name_service


def combine_revisions(
    current: Cluster, by_target: Mapping[str, Cluster], router_nodes: Iterable[str] = ()
) -> Cluster:
    """Return the current cluster, with each target as in its own revision. `router_nodes`: see `RouterLayout`."""
    routed = by_target.get(ROUTER, current)
    groups = {name: routed.groups[name] for name in list_router_groups(routed)}
    groups |= {name: cluster.groups[name] for name, cluster in by_target.items() if name in cluster.groups}
    nodes = {name: node for cluster in (*by_target.values(), current) for name, node in cluster.nodes.items()}
    datasystem = by_target.get(CACHE_GROUP, current).datasystem
    services = {
        key: service
        for name, cluster in by_target.items()
        for key, service in cluster.services.items()
        if name == (service.part_of or name_service(key))
    }
    router = routed.router
    known = tuple(node for node in router_nodes if node in nodes)
    if router is not None and known not in ((), router.all_nodes):
        router = router.model_copy(update={"node": None, "nodes": known})
    parts = {
        "groups": groups,
        "services": current.services | services,
        "nodes": nodes,
        "router": router,
        "datasystem": datasystem,
    }
    return merge_current_keys(current.model_copy(update=parts), current)

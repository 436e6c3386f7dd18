"""Divide the groups behind the router into pools: those with the same role and model. Any one of a pool is enough."""

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_router_groups
from yrnode.config.served_models import divide_by_model
from yrnode.config.vllm_arguments import is_encoder_group
from yrnode.model.derived import derive_once
from yrnode.model.layout import RouterLayout


@derive_once
def list_encoders(cluster: Cluster) -> tuple[str, ...]:
    """List the groups whose results a custom router passes on to the other groups."""
    router = cluster.router
    if router is None or router.kind != "command":
        return ()
    known = (name for name in router.groups if name in cluster.groups)
    encoders = tuple(name for name in known if is_encoder_group(cluster.groups[name]))
    return encoders if encoders != list_router_groups(cluster) else ()


@derive_once
def list_roles(cluster: Cluster) -> list[tuple[str, ...]]:
    """List the groups of each role that the router has, in the order of a request. The last ones give the answer."""
    router = cluster.router
    if router is None:
        return []
    encoders = list_encoders(cluster)
    answering = router.decode_groups or tuple(name for name in list_router_groups(cluster) if name not in encoders)
    return list(filter(None, (encoders, router.prefill_groups, answering)))


@derive_once
def build_router_layout(cluster: Cluster) -> RouterLayout:
    """Return the router's nodes and groups, or an empty layout if there is no router."""
    router = cluster.router
    if router is None:
        return RouterLayout()
    groups = list_router_groups(cluster)
    roles = [divide_by_model(cluster, names) for names in list_roles(cluster)]
    # The layerwise proxy prefers a dead server, which has the least load, and offers no way to remove it.
    can_fail_over = router.kind != "layerwise-proxy"
    pools = (pool for role in roles for pool in role.values()) if can_fail_over else ()
    has_models = len(roles[-1]) > 1 and all(role.keys() == roles[-1].keys() for role in roles)
    return RouterLayout(
        router.all_nodes,
        groups,
        replica_sets=tuple(pool for pool in pools if len(pool) > 1),
        decode=router.decode_groups,
        address=router.address or "",
        encoders=list_encoders(cluster),
        models=tuple(divide_by_model(cluster, groups).values()) if has_models else (),
        is_relay=router.is_relay,
        has_tls=router.tls is not None,
        can_fail_over=can_fail_over,
    )

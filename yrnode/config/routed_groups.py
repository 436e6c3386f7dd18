"""Divide the groups behind the router into pools: those with the same role and model. Any one of a pool is enough."""

from yrnode.config.cluster import Cluster
from yrnode.config.layout import is_encoder_group, list_router_groups
from yrnode.config.served_models import divide_by_model
from yrnode.model.derived import derive_once
from yrnode.model.layout import RouterLayout

Pipeline = tuple[tuple[str, ...], ...]
"""The groups of each role that a request passes, in that order."""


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
def list_ordinary_groups(cluster: Cluster) -> tuple[str, ...]:
    """List the groups behind the router that both compute a prompt and generate its response."""
    router = cluster.router
    others = (*router.prefill_groups, *router.decode_groups, *list_encoders(cluster)) if router else ()
    return tuple(name for name in list_router_groups(cluster) if name not in others)


@derive_once
def list_pipelines(cluster: Cluster) -> list[Pipeline]:
    """List the pipeline with prefill and decode, and then the one without them, as far as the router has them."""
    router = cluster.router
    if router is None:
        return []
    encoders = list_encoders(cluster)
    pipelines = ((encoders, router.prefill_groups, router.decode_groups), (encoders, list_ordinary_groups(cluster)))
    return [tuple(filter(None, roles)) for roles in pipelines if roles[-1]]


@derive_once
def list_answering_groups(cluster: Cluster) -> tuple[str, ...]:
    """List the groups that give the responses. The first one has the model for requests that name none."""
    return tuple(name for pipeline in list_pipelines(cluster) for name in pipeline[-1])


@derive_once
def list_pools(cluster: Cluster) -> list[tuple[str, ...]]:
    roles = (role for pipeline in list_pipelines(cluster) for role in pipeline)
    return [pool for role in roles for pool in divide_by_model(cluster, role).values()]


def _list_models(cluster: Cluster, pipeline: Pipeline) -> list[tuple[str, ...]]:
    """List the groups of each model. If the roles differ in their served names, all groups are one model."""
    groups = tuple(name for name in list_router_groups(cluster) if any(name in role for role in pipeline))
    models = divide_by_model(cluster, groups)
    have_same_names = all(divide_by_model(cluster, role).keys() == models.keys() for role in pipeline)
    return list(models.values()) if have_same_names else [groups]


@derive_once
def build_router_layout(cluster: Cluster) -> RouterLayout:
    """Return the router's nodes and groups, or an empty layout if there is no router."""
    router = cluster.router
    if router is None:
        return RouterLayout()
    # The layerwise proxy prefers a dead server, which has the least load, and offers no way to remove it.
    can_fail_over = router.kind != "layerwise-proxy"
    pools = list_pools(cluster) if can_fail_over else ()
    models = tuple(model for pipeline in list_pipelines(cluster) for model in _list_models(cluster, pipeline))
    return RouterLayout(
        router.all_nodes,
        list_router_groups(cluster),
        replica_sets=tuple(pool for pool in pools if len(pool) > 1),
        decode=router.decode_groups,
        address=router.address or "",
        encoders=list_encoders(cluster),
        models=models if len(models) > 1 else (),
        is_relay=router.is_relay,
        has_tls=router.tls is not None,
        can_fail_over=can_fail_over,
    )

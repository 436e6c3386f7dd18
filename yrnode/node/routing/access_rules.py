"""Describe which requests may pass this node's relay."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_router_health, list_router_groups
from yrnode.config.routed_groups import list_answering_groups
from yrnode.config.served_models import collect_served_names
from yrnode.model.rendered import RenderedRevision
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.api_keys import choose_key_sources, has_retired_keys
from yrnode.relay.protocol.messages import NO_KEY, AccessRules, GroupKeys


def build_access_rules(cluster: Cluster, snapshot: Snapshot) -> AccessRules | None:
    """Return the rules for the relay's guard, or None if it lacks its keys because a script has failed.

    `cluster`: with the revisions that run.
    """
    router = cluster.router
    own = snapshot.revisions.of_router
    if router is None or own is None:
        return None
    is_guarded = router.guard is not False
    if is_guarded and not own.api_keys:
        return None
    groups = {name: _describe_group(name, cluster, own, snapshot) for name in list_router_groups(cluster)}
    groups |= {name: groups[source] for name, source in choose_key_sources(snapshot).items() if source in groups}
    sends_own_key = router.is_sample_proxy or (router.kind == "vllm-router" and bool(router.prefill))
    is_accepted = all({NO_KEY, *own.api_keys.get(name, ())[:1]} & set(groups[name]["keys"]) for name in groups)
    own_keys = (key for name in list_answering_groups(cluster) for key in own.api_keys.get(name, ()))
    return {
        "is_guarded": is_guarded,
        "groups": {name: groups[name] for name in list_answering_groups(cluster)},
        "prefill_groups": {name: groups[name] for name in router.prefill_groups},
        "has_outdated_router": sends_own_key and bool(own.api_keys) and not is_accepted,
        "router_key": next(own_keys, "") if router.is_sample_proxy and is_guarded else "",
        "health_path": get_router_health(router).partition("?")[0],
        "further_paths": list(router.paths),
        "node_secrets": [node.secret for node in snapshot.cluster.nodes.values() if node.secret],
        "test_sources": [node.address for node in cluster.nodes.values()],
        "gateways": list(router.gateways),
        "shares_cache": cluster.share_prefix_cache,
    }


def _describe_group(name: str, cluster: Cluster, of_router: RenderedRevision, snapshot: Snapshot) -> GroupKeys:
    revisions = snapshot.revisions
    record = get_group_record(name, snapshot)
    revision = revisions.assigned.get(name, "")
    running = revisions.rendered.get(revision)
    models = collect_served_names(cluster.groups[name])
    current = revisions.rendered[revisions.current]
    # The key for another model must not open the one that the group still serves.
    keeps_model = name in current.layouts and not models.isdisjoint(current.layouts[name].served_names)
    next_keys = current.api_keys.get(name, ()) if keeps_model else ()
    if next_keys and has_retired_keys(name, snapshot):
        keys = next_keys
        generation = f"retired {revisions.current}"
    elif record is not None and running is not None and name in running.api_keys:
        keys = running.api_keys[name]
        generation = f"{record.generation} {revision}"
    else:
        # Without etcd, it is unknown whether a group on other nodes has had its rollout.
        keys = (*of_router.api_keys.get(name, ()), *next_keys)
        generation = ""
    return {
        "models": sorted(models),
        "keys": list(dict.fromkeys(keys)) or [NO_KEY],
        "next_keys": list(next_keys),
        "generation": generation,
    }

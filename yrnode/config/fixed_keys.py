"""The keys that no rollout changes. Every revision is rendered with their values from the current one."""

from __future__ import annotations

from typing import Any

from pydantic_core import to_jsonable_python

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.declarations import copy_current_keys, walk_keys
from yrnode.config.diff import diff_settings
from yrnode.config.router import Router
from yrnode.model.revision import Effect


class _ShrunkCluster(Cluster):
    """An earlier revision of a cluster that has a single node now, so that its etcd listens on loopback."""

    @property
    def has_one_node(self) -> bool:
        return True


def list_fixed_changes(old: Cluster, new: Cluster) -> list[str]:
    """List the changed keys whose values running processes hold."""
    keys = list_changed_keys(old, new, Effect.CLUSTER_STOP, Effect.NEVER)
    members = [node for node in layout.list_etcd_nodes(old) if node in new.nodes]
    has_moved = any(layout.get_etcd_client_url(old, n) != layout.get_etcd_client_url(new, n) for n in members)
    return keys or (["the address of etcd, which is loopback for a single node"] if has_moved else [])


def list_changed_keys(old: Cluster, new: Cluster, *effects: Effect) -> list[str]:
    """List those with one of these effects, the outer ones first. A node that joins or leaves changes none."""
    before = _select_values(old, effects)
    after = _select_values(new, effects)
    shared = sorted((path for path in before if path in after), key=len)
    changes = diff_settings({".".join(p): before[p] for p in shared}, {".".join(p): after[p] for p in shared})
    return [change.key for change in changes]


def _select_values(cluster: Cluster, effects: tuple[Effect, ...]) -> dict[tuple[str, ...], Any]:
    return {key.path: to_jsonable_python(key.value) for key in walk_keys(cluster) if key.declared.effect in effects}


def merge_current_keys(cluster: Cluster, current: Cluster) -> Cluster:
    """Return a revision with the fixed and live keys of the current one. It has the nodes of both."""
    merged = copy_current_keys(cluster, current)
    values = {
        **dict(merged),
        "nodes": current.nodes | merged.nodes,
        "router": _match_router_form(merged.router, current.router),
    }
    model = _ShrunkCluster if current.has_one_node else Cluster
    return model.model_construct(**values).with_security(current.is_secured).with_generated_key(cluster.generated_key)


def _match_router_form(router: Router | None, current: Router | None) -> Router | None:
    """Write the router's `node` as `nodes` if the current router has that form.

    A router keeps its process when its `node` becomes one of several `nodes`.
    """
    if router is None or current is None or not current.nodes:
        return router
    return router.model_copy(update={"node": None, "nodes": router.all_nodes})

"""Decide which access keys the cluster's cache has, and which components get them.

The pair is in etcd, and each node has a copy. It is not part of a revision, so no rollout or rollback changes it.
"""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.cache_keys import CacheKeys, find_cache_keys
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import WITH_PROCESS, Tier
from yrnode.model.spec import ComponentSpec

Components = Mapping[str, ComponentView]
_ADDRESS_VARIABLE = "DS_WORKER_ADDR"


def choose_cluster_keys(own: CacheKeys | None, stored: CacheKeys | None, components: Components) -> CacheKeys | None:
    """Return the pair that both this node and etcd should have, or None if neither has one.

    A node with an empty disk may create a second pair in an empty etcd, before the others have restored theirs.
    The older pair then counts if processes use it. One that was only left on a disk must not replace the stored one.
    """
    if own is None or stored is None:
        return own or stored
    is_in_use = any(view.state in WITH_PROCESS and uses_cache(view.spec) for view in components.values())
    return min(own, stored) if is_in_use else stored


def uses_cache(spec: ComponentSpec) -> bool:
    """Whether the component gets the keys. Every member of a group does, because a wrapper may add a store."""
    if spec.tier is Tier.SERVICE and spec.env.get(_ADDRESS_VARIABLE):
        return True
    return spec.tier is Tier.CACHE or spec.group is not None


def find_worker(components: Components) -> ComponentSpec | None:
    return next((view.spec for view in components.values() if view.spec.tier is Tier.CACHE), None)


def needs_cluster_keys(components: Components) -> bool:
    worker = find_worker(components)
    return worker is not None and worker.needs_cluster_keys


def choose_keys(spec: ComponentSpec, worker: ComponentSpec | None, of_cluster: CacheKeys | None) -> CacheKeys | None:
    """Return the keys for a component: those that the cluster file gives it or its worker, or else the cluster's."""
    if worker is None or not uses_cache(spec):
        return None
    generated = of_cluster if worker.needs_cluster_keys else None
    return find_cache_keys(spec.env) or find_cache_keys(worker.env) or generated


def choose_key_variables(spec: ComponentSpec, components: Components, of_cluster: CacheKeys | None) -> dict[str, str]:
    keys = choose_keys(spec, find_worker(components), of_cluster)
    return keys.variables if keys else {}

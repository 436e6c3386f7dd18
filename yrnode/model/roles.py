"""What runs on which node, as far as the loss of a node matters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from yrnode.model.layout import RouterLayout


@dataclass(frozen=True)
class Roles:
    """The nodes of each role in the cluster.

    `etcd`: empty if it is external. `groups`: the nodes of each serving group. `services`: those of each service that
    a group needs.
    """

    nodes: tuple[str, ...]
    etcd: tuple[str, ...]
    router: RouterLayout
    groups: Mapping[str, tuple[str, ...]]
    services: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    groups_without_breaker: tuple[str, ...] = ()
    """The groups that use the cache workers without a circuit breaker."""


@dataclass(frozen=True)
class Failures:
    """What does not work now. `components`: pairs of a component, such as `etcd`, and its node."""

    groups: frozenset[str] = frozenset()
    components: frozenset[tuple[str, str]] = frozenset()

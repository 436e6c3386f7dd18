"""Where groups and the router run, according to the cluster file."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

ROUTER = "router"


@dataclass(frozen=True)
class GroupLayout:
    """Where a group runs: its nodes in rank order, a digest of its ranks' configuration, the groups that restart with
    it, and the number of its ranks on all nodes."""

    nodes: tuple[str, ...]
    config_digest: str = ""
    coupled_groups: tuple[str, ...] = ()
    rank_count: int = 0

    @cached_property
    def node_set(self) -> frozenset[str]:
        return frozenset(self.nodes)


@dataclass(frozen=True)
class RouterLayout:
    """All are empty if the cluster has no router. `groups`: all behind it. `replicas`: the same groups if there are
    several and any one of them is enough, otherwise none."""

    node: str = ""
    groups: tuple[str, ...] = ()
    replicas: tuple[str, ...] = ()

    def can_serve_with(self, groups: Collection[str]) -> bool:
        """Whether these groups are enough to answer a request."""
        return any(name in groups for name in self.replicas) or all(name in groups for name in self.groups)

    def can_start_without(self, group: str | None) -> bool:
        """Whether the router is independent of this group: it is a replica, or not behind the router."""
        return bool(self.node and group) and (group in self.replicas or group not in self.groups)

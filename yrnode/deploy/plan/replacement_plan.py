"""Decide in which order containers are replaced, and which outages that causes. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from yrnode.policy.revisions.traffic_check import WatchedGroup, choose_groups

NO_QUORUM = "etcd loses its quorum, so no group can restart, and the cache may fail"
NO_ROUTER = "no other router takes the requests"
Batch = tuple[str, ...]
"""Nodes whose containers are down at the same time."""


@dataclass(frozen=True)
class RoleHealth:
    """Which nodes run the groups, etcd and the routers, and which of those are ready."""

    groups: Mapping[str, Collection[str]] = field(default_factory=dict)
    """The nodes of each group."""
    replica_sets: Sequence[Sequence[str]] = ()
    members: frozenset[str] = frozenset()
    """The nodes that run a member of etcd."""
    routers: frozenset[str] = frozenset()
    ready_groups: frozenset[str] = frozenset()
    ready_members: frozenset[str] = frozenset()
    ready_routers: frozenset[str] = frozenset()
    idle_groups: frozenset[str] = frozenset()
    """Groups that will not serve in new containers either, such as those that an operator has stopped."""

    def list_affected_groups(self, nodes: Collection[str]) -> list[str]:
        """Return the groups of these nodes that serve before or after a replacement."""
        found = (name for name, own in self.groups.items() if not set(own).isdisjoint(nodes))
        return [name for name in found if name in self.ready_groups or name not in self.idle_groups]

    def list_groups(self, nodes: Collection[str]) -> list[str]:
        """Return the groups of these nodes that have to serve after a replacement."""
        return [name for name in self.list_affected_groups(nodes) if name not in self.idle_groups]

    def is_total_outage(self, nodes: Collection[str]) -> bool:
        """Whether no group serves or starts while these nodes are drained."""
        affected = set(self.list_affected_groups(nodes))
        return bool(affected) and affected >= self.ready_groups | (self.groups.keys() - self.idle_groups)

    def after_replacing(self, nodes: Collection[str]) -> RoleHealth:
        return replace(
            self,
            ready_groups=self.ready_groups.difference(self.list_affected_groups(nodes)).union(
                self.list_groups(nodes)
            ),
            ready_members=self.ready_members | self.members.intersection(nodes),
            ready_routers=self.ready_routers | self.routers.intersection(nodes),
        )


@dataclass(frozen=True)
class Round:
    """One step of a rolling update: nodes that are drained together, and rolled back together.

    `batches` has those of them that get another container, in order.
    """

    nodes: tuple[str, ...]
    batches: tuple[Batch, ...]
    groups: tuple[str, ...]
    outages: tuple[str, ...]
    is_at_once: bool = False
    """Whether the service is down anyway, so that members of etcd and routers need not wait for each other."""


@dataclass(frozen=True)
class NodeChange:
    """A node whose container is to be replaced.

    `has_begun`: an earlier run was interrupted here. `has_moves`: the right container does not run yet.
    """

    name: str
    is_running: bool = True
    has_begun: bool = False
    has_moves: bool = True


def plan_rounds(changes: Sequence[NodeChange], health: RoleHealth, joined: Iterable[Sequence[str]]) -> list[Round]:
    """Divide the nodes into the rounds of a rolling update, usually one for each replica.

    `joined` has the sets of groups that have to change together.
    """
    # Stopped members of etcd may need each other for a quorum.
    unfinished = {change.name for change in changes if change.has_begun or not change.is_running}
    links = [unfinished, *map(set, health.groups.values())]
    links += ({node for group in groups for node in health.groups.get(group, ())} for groups in joined)

    def get_priority(nodes: list[str]) -> tuple[bool, bool, bool]:
        """Sort first what is down anyway. A node without ranks cannot show that an image works, so it is last."""
        groups = health.list_groups(nodes)
        return unfinished.isdisjoint(nodes), not groups, health.ready_groups.issuperset(groups)

    names = [change.name for change in changes]
    moving = {change.name: change for change in changes if change.has_moves}
    parts = sorted(_join_nodes(names, links), key=get_priority)
    is_at_once = any(health.is_total_outage(moving.keys() & nodes) for nodes in parts)
    rounds = []
    # A later round for a node without ranks could be a second outage.
    for nodes in [names] if is_at_once else parts:
        own = [moving[name] for name in nodes if name in moving]
        batches = divide_into_batches(own, health, is_at_once=is_at_once)
        outages = list_outages(batches, health)
        rounds.append(Round(tuple(nodes), batches, tuple(health.list_groups(nodes)), tuple(outages), is_at_once))
        health = health.after_replacing(nodes)
    return rounds


def _join_nodes(nodes: Sequence[str], links: Iterable[set[str]]) -> list[list[str]]:
    """Divide the nodes so that those of each link are in one part. Parts and nodes keep the order of the file."""
    parts = {node: frozenset([node]) for node in nodes}
    for link in links:
        joined = frozenset(other for node in link for other in parts.get(node, ()))
        parts.update(dict.fromkeys(joined, joined))
    return [[node for node in nodes if node in part] for part in dict.fromkeys(parts.values())]


def divide_into_batches(
    changes: Sequence[NodeChange], health: RoleHealth, *, is_at_once: bool = False
) -> tuple[Batch, ...]:
    """Divide the nodes of a round into batches, whose containers are replaced one batch after another.

    Running members of etcd and routers change one at a time, after the other nodes. Broken ones are first.
    """
    with_role = frozenset() if is_at_once else health.members | health.routers
    broken = (health.members - health.ready_members) | (health.routers - health.ready_routers)
    singles = [change.name for change in changes if change.is_running and change.name in with_role]
    others = tuple(change.name for change in changes if change.name not in singles)
    singles.sort(key=lambda node: node not in broken)
    return tuple(filter(None, [others, *((node,) for node in singles)]))


def order_drains(batches: Sequence[Batch], health: RoleHealth) -> list[Batch]:
    """Return the batches in which the nodes are drained, with one router of each batch after the others.

    Otherwise each router would stop at once and leave its requests to the others.
    """
    drains: list[Batch] = []
    for batch in batches:
        routers = [node for node in batch if node in health.ready_routers]
        if len(routers) > 1:
            drains += [tuple(node for node in batch if node != routers[0]), (routers[0],)]
        else:
            drains.append(batch)
    return drains


def list_outages(batches: Sequence[Batch], health: RoleHealth) -> list[str]:
    """Return what fails if the groups of all these nodes stop, and the batches are then replaced in order."""
    groups = health.list_affected_groups([node for batch in batches for node in batch])
    serving = health.ready_groups.difference(groups)
    covered = {name for replicas in health.replica_sets if serving.intersection(replicas) for name in replicas}
    outages = [f"no replica serves in place of {name}" for name in groups if name not in covered]
    # A router need not be ready while a group is missing.
    needs_router = serving and not outages
    for batch in batches:
        has_quorum = 2 * len(health.ready_members.difference(batch)) > len(health.members)
        if health.members.intersection(batch) and not has_quorum:
            outages.append(NO_QUORUM)
        if needs_router and health.routers.intersection(batch) and health.ready_routers.issubset(batch):
            outages.append(NO_ROUTER)
        health = health.after_replacing(batch)
    return list(dict.fromkeys(outages))


def list_unplanned_outages(
    planned: Round, batches: Sequence[Batch], health: RoleHealth, *, is_drained: bool = False
) -> list[str]:
    """Return the outages of the remaining `batches` to which the operator has not agreed."""
    agreed = set(planned.outages)
    if agreed - {NO_QUORUM}:
        agreed.add(NO_ROUTER)
    outages = [outage for outage in list_outages(batches, health) if outage not in agreed]
    # If the other replica fails after the drain, waiting would only make that outage longer.
    return [outage for outage in outages if outage in (NO_QUORUM, NO_ROUTER) or not is_drained]


def choose_watched_groups(
    planned: Round, rounds: Sequence[Round], health: RoleHealth, restart_s: float
) -> list[WatchedGroup]:
    """Return the groups whose requests the traffic check watches after a round."""
    earlier = [name for each in rounds[: rounds.index(planned)] for name in each.groups]
    serving = health.ready_groups.union(planned.groups)
    replica_sets = ([name for name in names if name in serving] for names in health.replica_sets)
    return choose_groups(planned.groups, earlier, replica_sets, restart_s)

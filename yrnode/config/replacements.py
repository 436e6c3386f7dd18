"""Give the roles of a node to a spare, in the values of a revision.

Roles are its ranks with their devices, flags and variables under `groups`, its etcd member, its router, its services,
its worker and its place among the senders of notifications. The keys under `nodes` stay with each machine.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar

from yrnode.config.cluster import Cluster, Node
from yrnode.config.fields import Model
from yrnode.config.group import Group, GroupNode
from yrnode.config.layout import list_etcd_nodes
from yrnode.config.service import Service
from yrnode.model.replacement import Machine, Replacement, Replacements, SpareSettings
from yrnode.model.revision import Revision
from yrnode.model.secrets import is_secret_name

T = TypeVar("T")
M = TypeVar("M", bound=Model)


def list_effective(cluster: Cluster, revision: Revision, replacements: Replacements) -> list[Replacement]:
    """List the replacements of nodes that apply to the revision. `cluster`: as the revision is written."""
    return replacements.select_effective(revision, cluster.active_nodes, cluster.spares.nodes)


def apply_replacements(cluster: Cluster, revision: Revision, replacements: Replacements) -> Cluster:
    """Return the cluster with the spares in the places of the replaced nodes.

    `cluster`: as the revision is written.
    """
    for step in list_effective(cluster, revision, replacements):
        if revision.number < step.revision or step.new not in cluster.nodes:
            cluster = _set_machine(cluster, step.new, step.machine)
        cluster = exchange_roles(cluster, step.old, step.new)
    return cluster


def count_included(cluster: Cluster, revision: Revision, replacements: Replacements, present: Cluster) -> int:
    """Return how many replacements a new text includes: the number with which the most roles stay where they are.

    Its spares do not show that: after several replacements, the first spare may be one again.
    """
    roles = _list_roles(present)

    def count_staying(included: int) -> int:
        placed = apply_replacements(cluster, replace(revision, replacements=included), replacements)
        return len(roles & _list_roles(placed))

    return max((replacements.count, *(step.number - 1 for step in reversed(replacements.history))), key=count_staying)


def _list_roles(cluster: Cluster) -> set[tuple[str, ...]]:
    """Return the roles of all nodes, each as a tuple that ends with its node."""
    lists = {("services", name): service.nodes for name, service in cluster.services.items()}
    lists |= {("groups", name): tuple(group.ranks) for name, group in cluster.groups.items()}
    lists |= {("etcd", ""): list_etcd_nodes(cluster), ("worker", ""): cluster.active_nodes}
    lists["router", ""] = cluster.router.all_nodes if cluster.router else ()
    roles: set[tuple[str, ...]] = {(*key, node) for key, nodes in lists.items() for node in nodes}
    groups = cluster.groups.items()
    return roles | {(name, str(at), node) for name, group in groups for at, node in enumerate(group.ranks)}


def _set_machine(cluster: Cluster, name: str, machine: Machine) -> Cluster:
    """Set the machine of a node.

    The spare may have been added or corrected after the revision that a group still runs.
    """
    node = cluster.nodes.get(name) or Node(address=machine.address)
    secrets = {variable: value for variable, value in node.env.items() if is_secret_name(variable)}
    node = _update(node, address=machine.address, nic=machine.nic, env={**machine.env, **secrets})
    spares = cluster.spares if name in cluster.nodes else _update(cluster.spares, nodes=(*cluster.spares.nodes, name))
    return _update(cluster, nodes={**cluster.nodes, name: node}, spares=spares)


def exchange_roles(cluster: Cluster, old: str, new: str) -> Cluster:
    """Return the cluster with the roles of `old` given to `new`.

    `new` also gets the place of `old` under `nodes`, because the first node may run etcd.
    """
    exchange = _Exchange(old, new, cluster.nodes[old].address, cluster.nodes[new].address)
    spares = cluster.spares.nodes
    if new in spares:
        # A node that has failed is the last choice.
        spares = (*(name for name in spares if name != new), old)
    router = cluster.router
    if router is not None:
        node = router.node and exchange.rename(router.node)
        router = _update(router, node=node, nodes=exchange.rename_all(router.nodes))
    notify = cluster.notify
    if notify is not None and new not in notify.nodes:
        # A spare may be a sender already, and must not give that to the node that has failed.
        notify = _update(notify, nodes=exchange.rename_all(notify.nodes))
    return _update(
        cluster,
        nodes={name: cluster.nodes[name] for name in exchange.rename_all(tuple(cluster.nodes))},
        spares=_update(cluster.spares, nodes=spares),
        etcd=_update(cluster.etcd, nodes=exchange.rename_all(cluster.etcd.nodes)),
        router=router,
        notify=notify,
        groups={name: exchange.move_group(group) for name, group in cluster.groups.items()},
        services={name: exchange.move_service(service) for name, service in cluster.services.items()},
    )


class _Exchange:
    """Where a setting of only the old node has its address, the new node gets its own."""

    def __init__(self, old: str, new: str, old_address: str, new_address: str) -> None:
        self._old = old
        self._names = {old: new, new: old}
        self._old_address = re.compile(rf"(?<![0-9.]){re.escape(old_address)}(?![0-9])")
        self._new_address = new_address

    def rename(self, node: str) -> str:
        return self._names.get(node, node)

    def rename_all(self, nodes: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(map(self.rename, nodes))

    def _rename_keys(self, by_node: Mapping[str, T]) -> dict[str, T]:
        return {self.rename(node): value for node, value in by_node.items()}

    def _replace_address(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._replace_address(item) for key, item in value.items()}
        if isinstance(value, tuple | list):
            return type(value)(map(self._replace_address, value))
        return self._old_address.sub(self._new_address, value) if isinstance(value, str) else value

    def move_group(self, group: Group) -> Group:
        nodes: dict[str, GroupNode] = dict(group.nodes)
        if own := nodes.get(self._old):
            nodes[self._old] = _update(own, args=self._replace_address(own.args), env=self._replace_address(own.env))
        ranks = self._rename_keys(group.ranks)
        return _update(group, ranks=ranks, devices=self._rename_keys(group.devices), nodes=self._rename_keys(nodes))

    def move_service(self, service: Service) -> Service:
        own = ("argv", "env", "check") if service.nodes == (self._old,) else ()
        values = {key: self._replace_address(getattr(service, key)) for key in own}
        return _update(service, nodes=self.rename_all(service.nodes), **values)


def _update(part: M, **values: object) -> M:
    return part.model_copy(update=values)


def build_spare_settings(cluster: Cluster) -> SpareSettings:
    spares = cluster.spares
    machines = {name: _describe_machine(cluster.nodes[name]) for name in spares.nodes}
    return SpareSettings(machines, spares.automatic, spares.after, spares.at_most_every)


def _describe_machine(node: Node) -> Machine:
    return Machine(node.address, node.nic, {k: value for k, value in node.env.items() if not is_secret_name(k)})


def list_distinct_nodes(cluster: Cluster) -> list[str]:
    """Return one node for each combination of roles."""
    lists = [cluster.etcd.nodes, *(service.nodes for service in cluster.services.values())]
    lists += [cluster.router.all_nodes] if cluster.router else []
    by_roles: dict[object, str] = {}
    for node in cluster.active_nodes:
        ranks = tuple((group.ranks.get(node), group.devices.get(node)) for group in cluster.groups.values())
        by_roles.setdefault((ranks, tuple(node in nodes for nodes in lists)), node)
    return list(by_roles.values())

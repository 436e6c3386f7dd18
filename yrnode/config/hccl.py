"""Choose the host ports of HCCL, at which the devices of a group connect. Groups on one node need separate ranges."""

from collections import Counter, defaultdict
from ipaddress import IPv4Address

from yrnode.config import layout
from yrnode.config.arguments import list_env_layers
from yrnode.config.cluster import Cluster
from yrnode.config.yaml import KeyPath
from yrnode.model.derived import derive_once

BASE_PORT = "HCCL_IF_BASE_PORT"
PORT_RANGE = "HCCL_HOST_SOCKET_PORT_RANGE"
"""Overrides the base port. Its value may be `auto`."""
DEFAULT_BASE_PORT = 60000
PORTS_PER_GROUP = 32
"""Number of ports from the base port on. CANN before 8.2 used 16."""
LOWEST = 1024
HIGHEST = 65520
_FIRST_DERIVED_PORT = 61000
"""Above the ephemeral ports of Linux."""
_DERIVED_BASES = range(_FIRST_DERIVED_PORT, 2**16 - PORTS_PER_GROUP + 1, PORTS_PER_GROUP)


def uses_hccl(cluster: Cluster, name: str, node: str) -> bool:
    """Return whether the group has several devices, and some of them on this node. HCCL cannot use loopback."""
    group = cluster.groups[name]
    if not group.ranks.get(node) or IPv4Address(cluster.nodes[node].address).is_loopback:
        return False
    return layout.get_devices_per_rank(group) * layout.get_data_parallel_size(group) > 1


def get_derived_base(cluster: Cluster, name: str) -> int | None:
    """Return the base port for a group that shares a node with another group. Other groups use HCCL's default."""
    return _assign_bases(cluster).get(name)


@derive_once
def _assign_bases(cluster: Cluster) -> dict[str, int]:
    """Return the first HCCL port of each group that shares a node.

    Each group gets the next range. When the ports have run out, it gets the first that is free on its nodes.
    """
    bases: dict[str, int] = {}
    taken: defaultdict[str, set[int]] = defaultdict(set)
    users = Counter(node for name in cluster.groups for node in _list_hccl_nodes(cluster, name))
    for name in cluster.groups:
        nodes = _list_hccl_nodes(cluster, name)
        if all(users[node] == 1 for node in nodes):
            continue
        base = _FIRST_DERIVED_PORT + PORTS_PER_GROUP * len(bases)
        # An unused base stays as it is, because it is part of the group's digest.
        if base not in _DERIVED_BASES and not all(_has_configured_ports(cluster, name, node) for node in nodes):
            base = min(set(_DERIVED_BASES).difference(*(taken[node] for node in nodes)), default=base)
        bases[name] = base
        for node in nodes:
            taken[node].add(base)
    return bases


def _list_hccl_nodes(cluster: Cluster, name: str) -> list[str]:
    return [node for node in cluster.groups[name].ranks if node in cluster.nodes and uses_hccl(cluster, name, node)]


def _has_configured_ports(cluster: Cluster, name: str, node: str) -> bool:
    return any(find_configured_port(cluster, name, node, variable) for variable in (BASE_PORT, PORT_RANGE))


def find_configured_port(cluster: Cluster, name: str, node: str, variable: str) -> tuple[KeyPath, str] | None:
    """Return the key that sets a variable for the group's ranks on the node, and its value."""
    if variable in cluster.groups[name].unset:
        return None
    layers = reversed(list_env_layers(cluster, name, node))
    return next((((*path, variable), env[variable]) for path, env in layers if variable in env), None)


def describe_invalid_port(value: str) -> str:
    """Return why HCCL does not accept a base port, or an empty string."""
    is_valid = value.isdecimal() and LOWEST <= int(value) <= HIGHEST
    return "" if is_valid else f'"{value}" is not a valid HCCL port; use one from {LOWEST} to {HIGHEST}'

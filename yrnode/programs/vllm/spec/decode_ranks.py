"""Find out which groups only decode, and through which prefill ranks they can be tested."""

from __future__ import annotations

from typing import Any

from yrnode.config.arguments import merge_node_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import list_group_backends, list_group_nodes
from yrnode.model.routing import Backend, Role
from yrnode.policy.ranks.kv_connectors import list_connectors
from yrnode.programs.vllm.spec.vllm_arguments import parse_flags

HANDSHAKE_CONNECTORS = ("MooncakeConnectorV1", "MooncakeHybridConnector", "NixlConnector")
"""Decode fetches the blocks that prefill names in its answer. Other connectors need a router between the two."""


def is_decode_group(group: Group) -> bool:
    """Whether its ranks may be unable to compute a prompt. The role is enough: a file or wrapper may add the flag."""
    return group.role == "consumer" or any(config.get("kv_role") == "kv_consumer" for config in _list_configs(group))


def find_prefill_group(cluster: Cluster, name: str) -> str | None:
    """The prefill group of a decode group. Either one may name the other, or the router both."""
    own = cluster.groups[name]
    router = cluster.router
    if not is_decode_group(own):
        return None
    peers = (other for other, group in cluster.groups.items() if other == own.peer or group.peer == name)
    return next(peers, router.prefill if router is not None and router.decode == name else None)


def list_decode_groups(cluster: Cluster, name: str) -> tuple[str, ...]:
    """The groups that fetch the blocks of a prefill group."""
    if cluster.groups[name].role != "producer" and not (cluster.router and cluster.router.prefill == name):
        return ()
    return tuple(other for other in cluster.groups if find_prefill_group(cluster, other) == name)


def find_handshake_group(cluster: Cluster, name: str) -> str | None:
    """The prefill group of a decode group, if the connectors of both have the handshake."""
    prefill = find_prefill_group(cluster, name)
    if prefill is None or is_decode_group(cluster.groups[prefill]):
        return None
    configs = _list_configs(cluster.groups[name]) + _list_configs(cluster.groups[prefill])
    return prefill if all(map(_names_handshake_connector, configs)) else None


def list_prefill_backends(cluster: Cluster, name: str) -> tuple[Backend, ...]:
    """The servers through which a decode group can be tested."""
    prefill = find_handshake_group(cluster, name)
    return list_group_backends(cluster, prefill, Role.PREFILL) if prefill else ()


def _list_configs(group: Group) -> list[dict[str, Any]]:
    """The values of `--kv-transfer-config`: one for each node with flags of its own, and one for all other nodes."""
    derived = {"kv_connector": "MooncakeConnectorV1"} if group.kv_connector.mooncake else {}
    nodes = {node if node in group.nodes else "" for node in list_group_nodes(group)}
    values = (parse_flags(merge_node_args(group, node)).get(KV_TRANSFER_KEY, derived) for node in nodes)
    return [value if isinstance(value, dict) else {} for value in values]


def _names_handshake_connector(config: dict[str, Any]) -> bool:
    try:
        return any(connector.get("kv_connector") in HANDSHAKE_CONNECTORS for connector in list_connectors(config))
    except (AttributeError, TypeError):
        # vLLM reports what is wrong with it.
        return False

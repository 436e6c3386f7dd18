"""Find out which groups only decode, and through which prefill ranks they can be tested."""

from __future__ import annotations

from typing import Any

from yrnode.config.arguments import merge_rank_args, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import Connector, ConnectorKind, describe_unknown, list_connectors
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import list_distinct_servers, list_group_backends
from yrnode.config.peers import list_peers
from yrnode.model.derived import derive_once
from yrnode.model.routing import Backend, Role
from yrnode.programs.vllm.spec.kv_connectors import build_transfer_config


@derive_once
def is_decode_group(group: Group) -> bool:
    """Whether its ranks may be unable to compute a prompt. The role is enough: a file or wrapper may add the flag."""
    return group.role == "consumer" or any(config.get("kv_role") == "kv_consumer" for config in _list_configs(group))


@derive_once
def is_prefill_group(group: Group) -> bool:
    """Whether its ranks may be unable to generate more than one token."""
    return group.role == "producer" or any(config.get("kv_role") == "kv_producer" for config in _list_configs(group))


def list_prefill_groups(cluster: Cluster, name: str) -> tuple[str, ...]:
    """Return the groups that compute the prompts of a decode group."""
    is_routed = cluster.router is not None and name in cluster.router.decode_groups
    return list_peers(cluster, name) if is_routed or is_decode_group(cluster.groups[name]) else ()


def list_decode_groups(cluster: Cluster, name: str) -> tuple[str, ...]:
    """Return the groups that fetch the blocks of a prefill group."""
    is_routed = cluster.router is not None and name in cluster.router.prefill_groups
    return list_peers(cluster, name) if is_routed or cluster.groups[name].role == "producer" else ()


def list_handshake_groups(cluster: Cluster, name: str) -> tuple[str, ...]:
    """Return the prefill groups through which a decode group is tested: the connectors of both have the handshake."""
    if not is_decode_group(cluster.groups[name]) or not _has_handshake(cluster.groups[name]):
        return ()
    return _select_handshake_prefills(cluster, list_peers(cluster, name))


@derive_once
def _select_handshake_prefills(cluster: Cluster, names: tuple[str, ...]) -> tuple[str, ...]:
    groups = {name: cluster.groups[name] for name in names}
    return tuple(name for name, group in groups.items() if _has_handshake(group) and not is_decode_group(group))


def list_prefill_backends(cluster: Cluster, name: str) -> tuple[Backend, ...]:
    """Return the servers of these groups."""
    groups = list_handshake_groups(cluster, name)
    return tuple(backend for group in groups for backend in list_group_backends(cluster, group, Role.PREFILL))


@derive_once
def list_group_connectors(group: Group) -> tuple[Connector, ...]:
    """List the connectors of all the group's ranks."""
    return tuple(connector for config in _list_configs(group) if config for connector in list_connectors(config))


@derive_once
def describe_unknown_prefills(cluster: Cluster, name: str) -> str:
    """Return which unknown connectors of prefill keep a decode group from being tested, or an empty string."""
    if not is_decode_group(cluster.groups[name]) or list_handshake_groups(cluster, name):
        return ""
    peers = (cluster.groups[peer] for peer in list_peers(cluster, name))
    return describe_unknown(connector for peer in peers for connector in list_group_connectors(peer))


@derive_once
def _has_handshake(group: Group) -> bool:
    return all(map(_names_handshake_connector, _list_configs(group)))


def _list_configs(group: Group) -> list[dict[str, Any]]:
    """Return the values of `--kv-transfer-config`: one for each node or rank with flags of its own, and one for the
    rest.
    """
    derived = build_transfer_config(group, None, 0)
    places = {
        (s.node if s.node in group.nodes else "", s.first_rank if str(s.first_rank) in group.per_rank else -1)
        for s in list_distinct_servers(group)
    }
    values = (parse_flags(merge_rank_args(group, *place)).get(KV_TRANSFER_KEY, derived) for place in places)
    return [value if isinstance(value, dict) else {} for value in values]


def _names_handshake_connector(config: dict[str, Any]) -> bool:
    return any(connector.kind is ConnectorKind.HANDSHAKE for connector in list_connectors(config))

"""Find out which groups only decode, and through which prefill ranks they can be tested."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from yrnode.config.arguments import merge_node_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import list_group_backends, list_group_nodes
from yrnode.model.routing import Backend, Role
from yrnode.policy.kv_connectors import list_connectors

HANDSHAKE_CONNECTORS = ("MooncakeConnectorV1", "MooncakeHybridConnector", "NixlConnector")
"""Decode fetches the blocks that prefill names in its answer. Other connectors need a router between the two."""


@dataclass(frozen=True)
class _Transfer:
    """What `--kv-transfer-config` makes of a rank."""

    is_consumer: bool
    has_handshake: bool


def is_decode_group(group: Group) -> bool:
    """Whether vLLM runs ranks of the group as consumers, which may be unable to compute a prompt."""
    return any(transfer.is_consumer for transfer in _list_transfers(group))


def find_prefill_group(cluster: Cluster, name: str) -> str | None:
    """The prefill group of a decode group. Either one may name the other, or the router both."""
    own, router = cluster.groups[name], cluster.router
    if own.role != "consumer" and not is_decode_group(own):
        return None
    peers = (other for other, group in cluster.groups.items() if other == own.peer or group.peer == name)
    return next(peers, router.prefill if router is not None and router.decode == name else None)


def find_handshake_group(cluster: Cluster, name: str) -> str | None:
    """The prefill group of a decode group, if the connectors of both have the handshake."""
    prefill = find_prefill_group(cluster, name)
    if prefill is None or is_decode_group(cluster.groups[prefill]):
        return None
    transfers = _list_transfers(cluster.groups[name]) + _list_transfers(cluster.groups[prefill])
    return prefill if all(transfer.has_handshake for transfer in transfers) else None


def list_prefill_backends(cluster: Cluster, name: str) -> tuple[Backend, ...]:
    """The servers through which a decode group can be tested."""
    prefill = find_handshake_group(cluster, name)
    return list_group_backends(cluster, prefill, Role.PREFILL) if prefill else ()


def _list_transfers(group: Group) -> list[_Transfer]:
    """One for each node with flags of its own, and one for all other nodes."""
    nodes = {node if node in group.nodes else "" for node in list_group_nodes(group)}
    return [_read_transfer(group, merge_node_args(group, node)) for node in nodes]


def _read_transfer(group: Group, args: Mapping[str, Any]) -> _Transfer:
    has_role = group.role == "consumer"
    written = args.get(KV_TRANSFER_KEY)
    prefix = f"{KV_TRANSFER_KEY}."
    keys = {flag.removeprefix(prefix): value for flag, value in args.items() if flag.startswith(prefix)}
    mooncake, store = group.kv_connector.mooncake, group.kv_connector.ascend_store
    if written is None and (mooncake or store):
        return _Transfer(has_role or keys.get("kv_role") == "kv_consumer", mooncake is not None)
    config = {**(json.loads(written) if isinstance(written, str) else written or {}), **keys}
    if not config:
        # The connector may be in vLLM's own configuration file.
        return _Transfer(has_role and bool(args.get("config")), has_handshake=False)
    return _Transfer(config.get("kv_role") == "kv_consumer", _names_handshake_connector(config))


def _names_handshake_connector(config: dict[str, Any]) -> bool:
    try:
        return any(connector.get("kv_connector") in HANDSHAKE_CONNECTORS for connector in list_connectors(config))
    except (AttributeError, TypeError):
        # vLLM reports what is wrong with it.
        return False

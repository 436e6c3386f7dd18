"""Find out from a rank's KV connectors whether it reads from an external cache, and which features it has."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.config.connector_kinds import Connector, ConnectorKind, list_connectors
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.vllm_arguments import parse_command_line
from yrnode.model.feature import Feature

KV_TRANSFER_FLAG = "--kv-transfer-config"


def list_rank_connectors(argv: Sequence[str]) -> list[Connector]:
    """List the connectors of the rank with this command line, whether it has JSON or dotted flags."""
    config = parse_command_line(argv).get(KV_TRANSFER_KEY, False)
    # A flag without a value is true. vLLM reports what is wrong with it, as with invalid JSON.
    return [] if isinstance(config, bool) else list(list_connectors(config))


def uses_datasystem(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line has a store with the yuanrong backend."""
    return any(connector.uses_datasystem for connector in list_rank_connectors(argv))


def uses_external_cache(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line may read blocks from an external cache."""
    return any(connector.reads_cache for connector in list_rank_connectors(argv))


def has_store(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line may connect to an external cache, if only to write."""
    connectors = list_rank_connectors(argv)
    return not all(connector.only_transfers for connector in connectors) if connectors else "--config" in argv


def list_features(argv: Sequence[str]) -> list[Feature]:
    """List the features that the rank with this command line may have."""
    is_enabled = {
        Feature.CACHE: has_store(argv),
        Feature.TRANSFER: any(map(_may_copy_blocks, list_rank_connectors(argv))),
        Feature.EVENTS: "kv-events-config" in parse_command_line(argv),
    }
    return [feature for feature in is_enabled if is_enabled[feature]]


def _may_copy_blocks(connector: Connector) -> bool:
    """Whether the rank may copy blocks through this connector.

    With the handshake, decode fetches the blocks, and only it sees the result.
    """
    if connector.kind is ConnectorKind.HANDSHAKE:
        return connector.role != "kv_producer"
    return connector.kind in (ConnectorKind.TRANSFER, ConnectorKind.UNKNOWN)

"""Find out from a rank's KV connectors whether it reads from an external cache."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

KV_TRANSFER_FLAG = "--kv-transfer-config"
_TRANSFER_CONNECTORS = (
    *("MooncakeConnector", "MooncakeConnectorV1", "MooncakeHybridConnector", "MooncakeLayerwiseConnector"),
    *("MooncakeConnectorV2", "NixlConnector"),
)
"""They copy blocks from prefill to decode ranks and store none."""


def uses_external_cache(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line reads blocks from an external cache."""
    if KV_TRANSFER_FLAG not in argv[:-1]:
        return False
    try:
        config = json.loads(argv[argv.index(KV_TRANSFER_FLAG) + 1])
        return any(_reads_from_cache(connector, config) for connector in list_connectors(config))
    except (ValueError, AttributeError, TypeError):
        # vLLM reports what is wrong with it.
        return True


def has_store(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line may connect to an external cache, if only to write."""
    if KV_TRANSFER_FLAG not in argv[:-1]:
        return "--config" in argv
    try:
        connectors = list(list_connectors(json.loads(argv[argv.index(KV_TRANSFER_FLAG) + 1])))
        return any(connector.get("kv_connector") not in _TRANSFER_CONNECTORS for connector in connectors)
    except (ValueError, AttributeError, TypeError):
        return True


def list_connectors(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The connector itself, or those inside a MultiConnector."""
    parts = (config.get("kv_connector_extra_config") or {}).get("connectors")
    if not parts:
        yield config
    for part in parts or ():
        yield from list_connectors(part)


def _reads_from_cache(connector: dict[str, Any], config: dict[str, Any]) -> bool:
    if connector.get("kv_connector") in _TRANSFER_CONNECTORS:
        return False
    # A consumer receives its blocks from prefill ranks. It reads from the cache only if it is configured to.
    role = connector.get("kv_role") or config.get("kv_role")
    extra = connector.get("kv_connector_extra_config") or {}
    return role != "kv_consumer" or bool(extra.get("consumer_is_to_load"))

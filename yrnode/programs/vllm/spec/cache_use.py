"""Find out from a rank's KV connectors whether it reads from an external cache."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.model.json_text import parse_object
from yrnode.programs.vllm.spec.connector_kinds import Connector, list_connectors

KV_TRANSFER_FLAG = "--kv-transfer-config"


def list_rank_connectors(argv: Sequence[str]) -> list[Connector]:
    """Those of the rank with this command line."""
    if KV_TRANSFER_FLAG not in argv[:-1]:
        return []
    # vLLM reports what is wrong with an invalid one.
    config = parse_object(argv[argv.index(KV_TRANSFER_FLAG) + 1])
    return list(list_connectors(config))


def uses_external_cache(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line may read blocks from an external cache."""
    return any(connector.reads_cache for connector in list_rank_connectors(argv))


def has_store(argv: Sequence[str]) -> bool:
    """Whether the rank with this command line may connect to an external cache, if only to write."""
    connectors = list_rank_connectors(argv)
    return not all(connector.only_transfers for connector in connectors) if connectors else "--config" in argv

"""Find out from a rank's KV connectors whether it reads from an external cache."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.vllm_arguments import parse_command_line
from yrnode.programs.vllm.spec.connector_kinds import Connector, list_connectors

KV_TRANSFER_FLAG = "--kv-transfer-config"


def list_rank_connectors(argv: Sequence[str]) -> list[Connector]:
    """Those of the rank with this command line, whether it has JSON or dotted flags."""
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

"""What vLLM's KV connectors do, by name. No program reports that, so this is the one list of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any


class ConnectorKind(Enum):
    HANDSHAKE = auto()
    """Decode fetches the blocks that prefill names in its answer (`programs/vllm/client/handshake.py`)."""
    TRANSFER = auto()
    """It copies blocks from prefill to decode in another way, which needs a router between the two."""
    STORE = auto()
    """It keeps blocks in an external cache that all ranks share."""
    OFFLOAD = auto()
    """It keeps blocks outside the NPU, but perhaps for one rank only."""
    UNKNOWN = auto()


CPU_STORE = "CpuStoreConnector"
"""The connector of the demo with a real model."""
_GUARDED_STORES = ("AscendStoreConnector", "MooncakeConnectorStoreV1", CPU_STORE)
"""The second is an earlier name of the first."""
_NAMES = {
    ConnectorKind.HANDSHAKE: """
        MooncakeConnectorV1 MooncakeConnectorV2 MooncakePullConnector MooncakeSFACompatibleConnector
        MooncakeHybridConnector MooncakeD2RHConnectorV1 NixlConnector NixlPullConnector""",
    ConnectorKind.TRANSFER: """
        MooncakeConnector MooncakeLayerwiseConnector MooncakePushConnector SfaRemoteD2HConnector
        NixlPushConnector P2pNcclConnector MoRIIOConnector""",
    ConnectorKind.STORE: " ".join((*_GUARDED_STORES, "MooncakeStoreConnector")),
    ConnectorKind.OFFLOAD: """
        OffloadingConnector AscendOffloadingConnector SimpleCPUOffloadConnector RecomputeCPUOffloadConnector
        PreemptOffloadConnector HiSparseConnector LayerwisePoolConnector UCMConnector UCMConnectorV1
        LMCacheAscendConnector LMCacheConnectorV1 LMCacheMPConnector FlexKVConnectorV1 HF3FSKVConnector
        UMBPStoreConnector ExampleConnector ExampleHiddenStatesConnector DecodeBenchConnector""",
}
"""The connectors of vLLM and vllm-ascend 0.18 to 0.35, and our own."""
KINDS = {name: kind for kind, names in _NAMES.items() for name in names.split()}
_MOONCAKE_V2 = ("MooncakeConnectorV2", "MooncakePullConnector", "MooncakeSFACompatibleConnector")
"""With `use_layerwise`, prefill pushes the blocks."""
_ALWAYS_LAYERWISE = ("MooncakeLayerwiseConnector", "MooncakePushConnector", "SfaRemoteD2HConnector")
_EARLY_PULL = "MooncakeD2RHConnectorV1"
"""It pulls while the request is still queued, so prefill could release blocks that decode reads."""
LEASE_KEY = "kv_lease_duration"
_DEFAULT_LEASE_S = 120


@dataclass(frozen=True)
class Connector:
    """A KV connector of a rank.

    `role`: its own `kv_role`, or that of its MultiConnector. `extra`: its `kv_connector_extra_config`.
    """

    name: str
    role: str
    extra: Mapping[str, Any]

    @property
    def kind(self) -> ConnectorKind:
        if self.name in _MOONCAKE_V2 and self.extra.get("use_layerwise"):
            return ConnectorKind.TRANSFER
        return KINDS.get(self.name, ConnectorKind.UNKNOWN)

    @property
    def needs_layerwise_proxy(self) -> bool:
        return self.kind is ConnectorKind.TRANSFER and self.name in (*_MOONCAKE_V2, *_ALWAYS_LAYERWISE)

    @property
    def own_proxy(self) -> str:
        """The `router.kind` that it needs instead of the relay, or an empty string."""
        if self.name == _EARLY_PULL:
            return "ascend-proxy"
        if self.needs_layerwise_proxy:
            return "layerwise-proxy"
        return "command" if self.kind is ConnectorKind.TRANSFER else ""

    @property
    def only_transfers(self) -> bool:
        return self.kind in (ConnectorKind.HANDSHAKE, ConnectorKind.TRANSFER)

    @property
    def may_share_blocks(self) -> bool:
        """Whether other ranks may look its blocks up by their hashes."""
        return self.kind in (ConnectorKind.STORE, ConnectorKind.UNKNOWN)

    @property
    def backend(self) -> str:
        """Where it keeps its blocks, if it is vllm-ascend's store."""
        return str(self.extra.get("backend", "mooncake")).lower()

    @property
    def uses_datasystem(self) -> bool:
        return self.backend == "yuanrong"

    @property
    def is_guarded(self) -> bool:
        """Whether it is a store that the cache plug-in knows."""
        return self.name in _GUARDED_STORES

    @property
    def reads_cache(self) -> bool:
        """Whether the connector reads from a cache.

        A consumer receives its blocks from prefill ranks. It reads from a cache only if it is configured to.
        """
        by_role = self.role != "kv_consumer" or self.extra.get("consumer_is_to_load")
        # vllm-ascend 0.35 has another key, which also applies to a producer.
        return not self.only_transfers and bool(self.extra.get("enable_lookup", by_role))


def list_connectors(config: object, role: str = "") -> Iterator[Connector]:
    """Return the connector of a `--kv-transfer-config`, or those inside a MultiConnector.

    An invalid one is unknown.
    """
    fields = config if isinstance(config, dict) else {}
    extra = fields.get("kv_connector_extra_config")
    extra = extra if isinstance(extra, dict) else {}
    role = str(fields.get("kv_role") or role)
    parts = extra.get("connectors")
    if parts and isinstance(parts, list):
        for part in parts:
            yield from list_connectors(part, role)
    else:
        yield Connector(str(fields.get("kv_connector") or ""), role, extra)


def describe_lease(connectors: Iterable[Connector]) -> str:
    """Return the lease of Mooncake V2, whose decode engine dies if prefill has another one. Empty for the default."""
    pulling = (each for each in connectors if each.name in _MOONCAKE_V2 and each.kind is ConnectorKind.HANDSHAKE)
    leases = {str(each.extra.get(LEASE_KEY, _DEFAULT_LEASE_S)) for each in pulling}
    return " ".join(sorted(leases - {str(_DEFAULT_LEASE_S)}))


def describe_unknown(connectors: Iterable[Connector]) -> str:
    """Return why they cannot be tested, or an empty string."""
    names = dict.fromkeys(c.name for c in connectors if c.name and c.kind is ConnectorKind.UNKNOWN)
    return f"the connector {' and '.join(names)} is unknown" if names else ""

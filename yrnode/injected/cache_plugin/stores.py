"""The KV connectors that the plug-in guards, and how they differ."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from yrnode.injected.cache_plugin.bridge import SDK_MODULE

_ASCEND_PACKAGE = "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store"
BACKEND_MODULE = f"{_ASCEND_PACKAGE}.backend.yuanrong_backend"
CONNECTOR_MODULE = f"{_ASCEND_PACKAGE}.ascend_store_connector"
TRANSFER_MODULE = f"{_ASCEND_PACKAGE}.kv_transfer"
CPU_STORE_MODULE = "yrnode_cpu_store"
"""The module of the connector for CPUs, which only the ranks of the demo have (`demo/cpu_store.py`)."""


@dataclass(frozen=True)
class StoreConnector:
    """Describes a KV connector to patch: its class, and the class of its client for the datasystem."""

    module: str
    name: str
    client_module: str
    client_name: str
    is_saving: Callable[[Any], bool]
    """Returns whether the connector still saves blocks of earlier steps."""


def _is_ascend_saving(connector: Any) -> bool:
    sender = connector.connector_worker.kv_send_thread
    return sender is not None and sender.request_queue.unfinished_tasks > 0


STORES = (
    StoreConnector(
        module=CONNECTOR_MODULE,
        name="AscendStoreConnector",
        client_module=SDK_MODULE,
        client_name="HeteroClient",
        is_saving=_is_ascend_saving,
    ),
    StoreConnector(
        module=CPU_STORE_MODULE,
        name="CpuStoreConnector",
        client_module=CPU_STORE_MODULE,
        client_name="HostMemoryClient",
        is_saving=lambda _: False,
    ),
)


def loads_in_background(connector: Any) -> bool:
    """Return whether the connector is vllm-ascend's store, and no step computes on a load before it has ended."""
    side = getattr(connector, "connector_worker", None) or getattr(connector, "connector_scheduler", None)
    is_store = type(connector).__module__ == CONNECTOR_MODULE
    return is_store and bool(getattr(side, "load_async", False)) and not connector.use_layerwise


def reloads_own_blocks(connector: Any) -> bool:
    """Return whether the pool has the only copy of a running request's blocks, so that each step loads them."""
    return bool(getattr(getattr(connector, "connector_worker", None), "layerwise_offload", False))


def list_loading_requests(metadata: Any) -> list[str]:
    """Return the IDs of the requests for which a step of vllm-ascend's store loads blocks."""
    loads = ((each, getattr(each, "load_spec", None)) for each in metadata.requests)
    return [request.req_id for request, load in loads if load and load.can_load]

"""The KV connectors that get the circuit breaker, and how they differ."""

from __future__ import annotations

import importlib
import inspect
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
    """Describes a KV connector to patch: its class, and the class of the client that its constructor creates."""

    module: str
    name: str
    client_module: str
    client_name: str
    hides_failed_loads: Callable[[Any, dict[str, Any], Any], bool]
    """Returns whether vLLM would compute on the blocks of a failed load, without reporting that to its scheduler.

    Its arguments are the connector, its extra configuration, and the configuration of the KV cache.
    """
    is_saving: Callable[[Any], bool]
    """Returns whether the connector still saves blocks of earlier steps."""


def _ascend_hides_failed_loads(connector: Any, extra: dict[str, Any], kv_cache_config: Any) -> bool:
    backend = importlib.import_module(BACKEND_MODULE).YuanrongBackend
    # Before 0.23, a load returns nothing.
    if "list" not in str(inspect.signature(backend.get).return_annotation) or extra.get("use_layerwise"):
        return True
    return len(kv_cache_config.kv_cache_groups) > 1 and not extra.get("load_async")


def _is_ascend_saving(connector: Any) -> bool:
    sender = connector.connector_worker.kv_send_thread
    return sender is not None and sender.request_queue.unfinished_tasks > 0


STORES = (
    StoreConnector(
        module=CONNECTOR_MODULE,
        name="AscendStoreConnector",
        client_module=SDK_MODULE,
        client_name="HeteroClient",
        hides_failed_loads=_ascend_hides_failed_loads,
        is_saving=_is_ascend_saving,
    ),
    StoreConnector(
        module=CPU_STORE_MODULE,
        name="CpuStoreConnector",
        client_module=CPU_STORE_MODULE,
        client_name="HostMemoryClient",
        hides_failed_loads=lambda *_: False,
        is_saving=lambda _: False,
    ),
)

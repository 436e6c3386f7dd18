"""A plug-in of decode's scheduler: turn off its prefix cache where `MooncakeConnectorV1` mishandles a hit in it.

That is so with several KV cache groups or a sliding window before 0.35. Prefill offers only the blocks inside the
window, but decode still skips as many of them as it has found in its cache, and so responds wrongly. And a hit that
leaves no block to fetch ends the engine.
"""

from __future__ import annotations

import logging
import sys
from typing import Any

from yrnode.injected.middleware.failed_transfers import MOONCAKE_MODULES
from yrnode.injected.middleware.schedulers import list_connectors

log = logging.getLogger("vllm.yrnode")

_WINDOW_POSITIONS = "remote_group_first_pages"
"""The field of a transfer in which a release with the fix names the first block that prefill offers in each group."""


def avoid_local_hits(scheduler: Any) -> None:
    is_consumer = scheduler.vllm_config.kv_transfer_config.is_kv_consumer
    if is_consumer and any(map(_mishandles_hits, list_connectors(scheduler.connector))) and _is_affected(scheduler):
        scheduler.kv_cache_manager.enable_caching = False
        log.info("yrnode: the prefix cache is off, because this MooncakeConnectorV1 mishandles its hits")


def _mishandles_hits(connector: Any) -> bool:
    module = type(connector).__module__
    if module != MOONCAKE_MODULES[0]:
        return False
    transfer = getattr(sys.modules[module], "ReqMeta", None)
    return _WINDOW_POSITIONS not in getattr(transfer, "__dataclass_fields__", ())


def _is_affected(scheduler: Any) -> bool:
    if len(scheduler.kv_cache_config.kv_cache_groups) > 1:
        return True
    managers = scheduler.kv_cache_manager.coordinator.single_type_managers
    return any(hasattr(manager, "sliding_window") for manager in managers)

"""A plug-in of decode's scheduler: turn off its prefix cache where `MooncakeConnectorV1` mishandles a hit in it.

That is so with several KV cache groups before 0.35. Prefill offers only the blocks inside a sliding window, but
decode still skips as many of them as it has found in its cache, and so responds wrongly. And a hit that leaves no
block to fetch ends the engine.
"""

from __future__ import annotations

import logging
from typing import Any

from yrnode.injected.middleware.failed_transfers import MOONCAKE_MODULES, reports_requests
from yrnode.injected.middleware.schedulers import list_connectors

log = logging.getLogger("vllm.yrnode")


def avoid_local_hits(scheduler: Any) -> None:
    is_consumer = scheduler.vllm_config.kv_transfer_config.is_kv_consumer
    is_hybrid = len(scheduler.kv_cache_config.kv_cache_groups) > 1
    if is_consumer and is_hybrid and any(map(_mishandles_hits, list_connectors(scheduler.connector))):
        scheduler.kv_cache_manager.enable_caching = False
        log.info("yrnode: the prefix cache is off, because this MooncakeConnectorV1 mishandles its hits")


def _mishandles_hits(connector: Any) -> bool:
    # The first release that reports failed requests is also the first that has the fix.
    return type(connector).__module__ == MOONCAKE_MODULES[0] and not reports_requests(type(connector))

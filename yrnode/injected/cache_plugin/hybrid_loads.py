"""Let a failed asynchronous load of a model with several KV cache groups fail its request.

Before 0.35, vllm-ascend only logs that failure, because vLLM's scheduler would raise when it examines the blocks.
"""

from __future__ import annotations

import importlib
import queue
from collections.abc import Callable, Iterable
from typing import Any

from yrnode.injected.cache_plugin.stores import TRANSFER_MODULE
from yrnode.injected.hooks import wrap_method

NULL_BLOCK = 0
"""The ID of vLLM's placeholder for blocks that a request does not need, such as those before its sliding window."""


def report_failed_blocks(connector: Any) -> None:
    """Make a worker's connector report the blocks of a failed load to the scheduler.

    The store records a failure before the load's end, and vLLM reads the end first, so the failure is never reported
    later than the end.
    """
    failures: queue.SimpleQueue[set[int]] = queue.SimpleQueue()

    def record(find_failed: Callable[..., set[int]], *args: Any, **kwargs: Any) -> set[int]:
        failed = find_failed(*args, **kwargs)
        failures.put(failed - {NULL_BLOCK})
        return failed

    def report(list_errors: Callable[[], set[int]]) -> set[int]:
        return list_errors().union(*(failures.get() for _ in range(failures.qsize())))

    wrap_method(importlib.import_module(TRANSFER_MODULE), "record_failed_blocks", record)
    wrap_method(connector, "get_block_ids_with_load_errors", report)


def discard_failed_loads(scheduler: Any) -> None:
    """Make the scheduler discard the whole load of a request with a failed block.

    It then applies `kv_load_failure_policy` to that request.
    """

    def rewind(
        original: Callable[..., Any], requests: Iterable[Any], invalid: set[int], *args: Any, **kw: Any
    ) -> Any:
        list_groups = scheduler.kv_cache_manager.get_block_ids
        affected = [each for each in requests if not all(map(invalid.isdisjoint, list_groups(each.request_id)))]
        if any(request.status.name != "WAITING_FOR_REMOTE_KVS" for request in affected):
            # These blocks are another connector's, and steps have run on them.
            return original(affected, invalid, *args, **kw)
        tokens = sum(request.num_computed_tokens for request in affected)
        for request in affected:
            request.num_computed_tokens = 0
        return {request.request_id for request in affected}, tokens, set()

    wrap_method(scheduler, "_update_requests_with_invalid_blocks", rewind)

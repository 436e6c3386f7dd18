"""Keep the store from saving blocks that have left a request's sliding window, or its chunk of local attention.

With each chunk of a prompt, it saves all earlier blocks that the cache lacks, by the IDs that they once had. After a
failed save or an eviction, those of a window may already hold other tokens. In some releases, the next chunk may
also overwrite a block that is still being saved. 0.30.0.post2 and 0.34 have fixed both, but not the IDs of local
attention.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from yrnode.injected.cache_plugin.hybrid_loads import NULL_BLOCK
from yrnode.injected.cache_plugin.patching import disabling_cache_on_error
from yrnode.injected.cache_plugin.shared_state import SharedState
from yrnode.injected.cache_plugin.stores import CONNECTOR_MODULE
from yrnode.injected.hooks import wrap_method

_AWAITS_SAVES = "yrnode_awaits_saves"
"""The attribute of the connector's metadata in a step whose saves must end with it."""
_WINDOW_SETTINGS = ("sliding_window", "attention_chunk_size")


def mark_released_blocks(scheduler: Any, connector: Any, state: SharedState) -> None:
    """Make the scheduler's connector name the placeholder for each block that its request has released."""
    manager = scheduler.kv_cache_manager
    groups = enumerate(manager.coordinator.single_type_managers)
    windows = {at for at, group in groups if any(hasattr(group, name) for name in _WINDOW_SETTINGS)}
    # A layerwise save has only the blocks of its own step.
    if not windows or type(connector).__module__ != CONNECTOR_MODULE or connector.use_layerwise:
        return
    stale = windows - _list_refreshed_groups(connector.connector_scheduler)

    def build_metadata(build: Callable[..., Any], scheduler_output: Any) -> Any:
        metadata = build(scheduler_output)
        setattr(metadata, _AWAITS_SAVES, True)
        if not stale:
            return metadata
        # 0.18 has no list for each group, and cannot skip a block.
        with disabling_cache_on_error(state):
            for request in (each for each in metadata.requests if each.can_save):
                tables = manager.get_block_ids(request.req_id)
                request.block_ids_by_group = [
                    _drop_released(known, tables[at]) if at in stale else known
                    for at, known in enumerate(request.block_ids_by_group)
                ]
        return metadata

    wrap_method(connector, "build_connector_meta", build_metadata)


def await_saves(connector: Any) -> None:
    """Make a worker wait for the saves of its step, if the next one may reuse their blocks."""
    if getattr(getattr(connector, "_connector_metadata", None), _AWAITS_SAVES, False):
        worker = connector.connector_worker
        # A release with that method waits by itself, before the next step.
        if worker.kv_send_thread is not None and not hasattr(worker, "wait_for_previous_save"):
            worker.kv_send_thread.request_queue.join()


def _list_refreshed_groups(pool: Any) -> set[int]:
    """List the groups whose current blocks the scheduler's side of the store reads by itself."""
    return set(getattr(pool, "swa_group_ids", ())) if hasattr(pool, "_sync_swa_block_ids") else set()


def _drop_released(known: list[int], table: list[int]) -> list[int]:
    held = set(enumerate(table))
    return [block if (at, block) in held else NULL_BLOCK for at, block in enumerate(known)]


def patch_sender(module: Any) -> None:
    """Make the store save the placeholder in no group. By itself, it only skips that of a recurrent state."""
    module.KVCacheStoreSendingThread._skip_null_blocks = staticmethod(lambda *_, **__: True)

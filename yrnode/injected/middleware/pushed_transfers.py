"""A plug-in of the workers of `MooncakeLayerwiseConnector`: decode never runs on blocks that were not pushed intact.

Prefill writes each layer into decode's memory, and then sends a message that the request is done. 0.18 sends it after
a failed write too, and 0.23 for all but one of the requests in that write. The connector's own message of a failure
leaks decode's blocks, and ends its engine if the model is hybrid.

So prefill sends the usual message, with a prefix before the ID of a failed request. Decode counts it as usual, which
frees the blocks when all of prefill's workers are done, and reports the request (`failed_transfers.py`).
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable
from types import ModuleType
from typing import Any

from yrnode.injected.hooks import patch_when_imported, wrap_method
from yrnode.injected.middleware import failed_transfers
from yrnode.injected.middleware.schedulers import list_connectors

MODULE = "vllm_ascend.distributed.kv_transfer.kv_p2p.mooncake_layerwise_connector"
TRANSFER_MODULE = "vllm.distributed.kv_transfer"
REFUSED_IDS = "yrnode_refused_ids"
"""The attribute of the connector's metadata with the requests that prefill's scheduler has refused."""
_FAILED_PREFIX = "yrnode-failed "
_FAILED_PUSHES: set[str] = set()
"""In prefill: the requests of which a layer has not arrived."""
_DOUBTS = "yrnode_doubts"
"""The attribute of a request's metadata in a step with functions that each return whether its blocks are unusable."""
_FAILED_RECEIPTS: set[str] = set()
"""In decode: the requests that prefill has reported as failed, by the ID that both ranks have."""


@functools.cache
def register() -> None:
    patch_when_imported(MODULE, _patch_connector)


def _patch_connector(module: ModuleType) -> None:
    worker = module.MooncakeLayerwiseConnectorWorker
    receiver = module.KVCacheRecvingLayerThread
    failed_transfers.report_through(module.MooncakeLayerwiseConnector)
    wrap_method(worker, "get_finished", functools.partial(_end_receipts, module.get_external_request_id))
    wrap_method(receiver, "update_done_task" if hasattr(receiver, "update_done_task") else "update_task", _count_end)
    wrap_method(worker, "send_done_send_signal", _send_end)
    wrap_method(worker, "start_load_kv", _begin_step)
    wrap_method(worker, "update_decoder_info", _locate_blocks)
    wrap_method(module.KVCacheSendingLayerThread, "_transfer_kv_cache", _push_layer)


def _begin_step(begin: Callable[..., None], worker: Any, metadata: Any) -> None:
    begin(worker, metadata)
    if not (worker.vllm_config.kv_transfer_config.is_kv_producer and metadata.requests):
        return
    connectors = list_connectors(importlib.import_module(TRANSFER_MODULE).get_kv_transfer_group())
    # The cache plug-in gives a store this method. After a failed load, the step still runs and pushes its blocks.
    failed_loads = [each.yrnode_watch_step() for each in connectors if hasattr(each, "yrnode_watch_step")]
    for request_id, request in metadata.requests.items():
        is_refused = request_id in getattr(metadata, REFUSED_IDS, ())
        setattr(request, _DOUBTS, [lambda: True] if is_refused else failed_loads)


def _locate_blocks(locate: Callable[..., Any], worker: Any, request_id: str, request: Any) -> Any:
    try:
        return locate(worker, request_id, request)
    except Exception:
        # The connector leaves this layer out, and goes on with the next one.
        _FAILED_PUSHES.add(request_id)
        raise


def _push_layer(push: Callable[..., Any], thread: Any, task: Any) -> Any:
    engine = thread.engine
    thread.engine = _WatchedEngine(engine, task.send_request)
    try:
        return push(thread, task)
    except Exception:
        _FAILED_PUSHES.update(task.send_request)
        raise
    finally:
        thread.engine = engine


class _WatchedEngine:
    """Mooncake's engine, which records the requests of each failed write. Its own methods cannot be replaced."""

    def __init__(self, engine: Any, requests: dict[str, Any]) -> None:
        self._engine = engine
        self._requests = requests

    def batch_transfer_sync_write(self, peer: str, *args: Any) -> Any:
        code = self._engine.batch_transfer_sync_write(peer, *args)
        if code < 0:
            requests = self._requests.items()
            _FAILED_PUSHES.update(
                key for key, each in requests if f"{each.remote_host}:{each.remote_te_rpc_port}" == peer
            )
        return code

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)


def _send_end(
    send: Callable[..., None], worker: Any, request_id: str, request: Any, group: int, trans_flag: bool = True
) -> None:
    is_unusable = any(doubt() for doubt in getattr(request, _DOUBTS, ()))
    is_intact = trans_flag and not is_unusable and request_id not in _FAILED_PUSHES
    _FAILED_PUSHES.discard(request_id)
    send(worker, request_id if is_intact else _FAILED_PREFIX + request_id, request, group)


def _count_end(count: Callable[..., None], thread: Any, shared_id: str, *args: Any) -> None:
    if shared_id.startswith(_FAILED_PREFIX):
        shared_id = shared_id.removeprefix(_FAILED_PREFIX)
        _FAILED_RECEIPTS.add(shared_id)
    count(thread, shared_id, *args)


def _end_receipts(
    get_shared_id: Callable[[str], str], list_finished: Callable[[Any], tuple[set[str], set[str]]], worker: Any
) -> tuple[set[str], set[str]]:
    sent, received = list_finished(worker)
    for request_id in received:
        if get_shared_id(request_id) in _FAILED_RECEIPTS:
            _FAILED_RECEIPTS.discard(get_shared_id(request_id))
            failed_transfers.record_failure(request_id)
    return sent, received

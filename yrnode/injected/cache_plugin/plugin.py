"""The cache plug-in's entry point, which vLLM calls in each process of a rank. It installs this folder's patches."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.injected.cache_plugin import bridge, key_space, loaded_weights
from yrnode.injected.cache_plugin.async_loads import AsyncLoadGuard
from yrnode.injected.cache_plugin.connector_guard import BreakerGuard, ConnectorGuard
from yrnode.injected.cache_plugin.copy_progress import PROGRESS_PREFIX, CopyProgress, ProgressSlot
from yrnode.injected.cache_plugin.hybrid_loads import discard_failed_loads, report_failed_blocks
from yrnode.injected.cache_plugin.patching import disabling_cache_on_error
from yrnode.injected.cache_plugin.save_gate import SaveGate
from yrnode.injected.cache_plugin.scheduler_guard import SchedulerGuard
from yrnode.injected.cache_plugin.settings import Settings, read_settings
from yrnode.injected.cache_plugin.shared_state import FILE_PREFIX, SharedState, map_slots
from yrnode.injected.cache_plugin.stores import BACKEND_MODULE, CONNECTOR_MODULE, STORES, StoreConnector
from yrnode.injected.hooks import patch_when_imported, wrap_method

log = logging.getLogger("vllm.yrnode")

SCHEDULER_MODULE = "vllm.v1.core.sched.scheduler"


@functools.cache
def register() -> None:
    patch_when_imported(bridge.SDK_MODULE, bridge.bridge_client)
    patch_when_imported(BACKEND_MODULE, bridge.bridge_backend)
    patch_when_imported(key_space.EXECUTOR_MODULE, key_space.patch_executor)
    patch_when_imported(loaded_weights.LOADER_MODULE, loaded_weights.patch_loader)
    for store in STORES:
        patch_when_imported(store.module, functools.partial(_patch_connector, store))
    patch_when_imported(SCHEDULER_MODULE, _patch_scheduler)


def _patch_connector(store: StoreConnector, module: ModuleType) -> None:
    wrap_method(getattr(module, store.name), "__init__", functools.partial(_initialize_connector, store))


def _patch_scheduler(module: ModuleType) -> None:
    # vllm-ascend may have put a subclass in its place, from which not all schedulers inherit.
    base = next(each for each in module.Scheduler.__mro__ if each.__module__ == SCHEDULER_MODULE)
    wrap_method(base, "__init__", _initialize_scheduler)


def _initialize_connector(
    store: StoreConnector, initialize: Callable[..., None], connector: Any, *args: Any, **kwargs: Any
) -> None:
    try:
        guard = _create_guard(store, connector, *args, **kwargs)
    except Exception as e:
        log.warning("yrnode: the external cache has no circuit breaker: %r", e)
        guard = None
    if guard is None:
        initialize(connector, *args, **kwargs)
    else:
        guard.initialize_connector(lambda: initialize(connector, *args, **kwargs))
    if _loads_asynchronously(connector, "connector_worker"):
        _guard_hybrid_loads(connector, lambda: report_failed_blocks(connector))


def _create_guard(
    store: StoreConnector, connector: Any, vllm_config: Any, role: Any, kv_cache_config: Any = None
) -> ConnectorGuard | None:
    """Return the guard for a connector, or None if its backend is not the datasystem.

    The last three parameters are those of the connector's constructor.
    """
    settings = read_settings()
    extra = vllm_config.kv_transfer_config.kv_connector_extra_config
    if extra.get("backend", "").lower() != "yuanrong":
        return None
    parallel = vllm_config.parallel_config
    is_worker = role.name == "WORKER"
    progress = CopyProgress(_open_progress_slot(settings, parallel) if is_worker else ProgressSlot())
    if not settings.enabled:
        return ConnectorGuard(store, connector, settings, progress)
    is_hidden = store.hides_failed_loads(connector, extra, kv_cache_config)
    path = Path(settings.directory, f"{FILE_PREFIX}{parallel.data_parallel_index}")
    # The scheduler's slot follows those of the workers.
    own_index = parallel.rank % parallel.world_size if is_worker else parallel.world_size
    state = SharedState(path, parallel.world_size + 1, own_index)
    suspects_all_loads = _may_span_nodes(parallel) and not extra.get("load_async")
    gate = SaveGate(state, hides_failed_loads=is_hidden, suspects_all_loads=suspects_all_loads)
    return BreakerGuard(store, connector, settings, progress, state, gate, is_worker=is_worker)


def _open_progress_slot(settings: Settings, parallel_config: Any) -> ProgressSlot:
    path = Path(settings.directory, f"{PROGRESS_PREFIX}{parallel_config.data_parallel_index}")
    workers = parallel_config.world_size
    slot: ProgressSlot = map_slots(path, ProgressSlot, workers)[parallel_config.rank % workers]
    # The slot may be that of a replaced worker, which has ended during a copy.
    slot.load_began_at = slot.save_began_at = 0.0
    # For a model without experts, vLLM makes each engine a group of its own.
    slot.is_in_lockstep = getattr(parallel_config, "data_parallel_size", 1) > 1
    return slot


def _may_span_nodes(parallel_config: Any) -> bool:
    return bool(parallel_config.nnodes_within_dp > 1 or parallel_config.distributed_executor_backend == "ray")


def _initialize_scheduler(initialize: Callable[..., None], scheduler: Any, *args: Any, **kwargs: Any) -> None:
    initialize(scheduler, *args, **kwargs)
    for connector in _list_connectors(getattr(scheduler, "connector", None)):
        if _loads_asynchronously(connector, "connector_scheduler"):
            _guard_async_loads(scheduler, connector)
            _guard_hybrid_loads(connector, lambda: discard_failed_loads(scheduler))
        if state := getattr(connector, "yrnode_state", None):
            with disabling_cache_on_error(state):
                spans_nodes = _may_span_nodes(scheduler.vllm_config.parallel_config)
                SchedulerGuard(scheduler, state, spans_nodes=spans_nodes).attach(connector)


def _loads_asynchronously(connector: Any, side: str) -> bool:
    """Return whether the connector is vllm-ascend's store with `load_async`, and has the attribute named `side`."""
    is_store = type(connector).__module__ == CONNECTOR_MODULE
    return is_store and bool(getattr(getattr(connector, side, None), "load_async", False))


def _guard_async_loads(scheduler: Any, connector: Any) -> None:
    try:
        AsyncLoadGuard(scheduler, connector.connector_scheduler).attach()
    except AttributeError as e:
        log.warning("yrnode: load_async may cause wrong responses with this vllm-ascend: %r", e)


def _guard_hybrid_loads(connector: Any, attach: Callable[[], None]) -> None:
    """Call `attach` for a model with several KV cache groups, and turn the cache off if that patch fails.

    vllm-ascend 0.35 reports failed loads of such models by itself, and needs no patch.
    """
    try:
        is_hybrid = len(connector._kv_cache_config.kv_cache_groups) > 1
        if is_hybrid and "get_transfer_results" not in vars(type(connector)):
            attach()
    except Exception as e:
        reason = f"this vllm-ascend may hide the failed loads of a hybrid model ({type(e).__name__}: {e})"
        log.warning("yrnode: %s", reason)
        if state := getattr(connector, "yrnode_state", None):
            state.disable_cache(reason)


def _list_connectors(connector: Any) -> Iterator[Any]:
    yield connector
    for inner in getattr(connector, "_connectors", ()):
        yield from _list_connectors(inner)

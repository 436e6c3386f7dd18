"""The entry point, which vLLM calls in each process of a rank. It connects the parts of this folder to vLLM."""

from __future__ import annotations

import functools
import importlib
import inspect
import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.programs.vllm.cache_plugin import bridge, key_space
from yrnode.programs.vllm.cache_plugin.guarded_client import GuardedClient
from yrnode.programs.vllm.cache_plugin.patching import disabling_cache_on_error, patch_when_imported, wrap_method
from yrnode.programs.vllm.cache_plugin.save_gate import SaveGate
from yrnode.programs.vllm.cache_plugin.scheduler_guard import SchedulerGuard
from yrnode.programs.vllm.cache_plugin.settings import Settings, read_settings
from yrnode.programs.vllm.cache_plugin.shared_state import FILE_PREFIX, SharedState
from yrnode.programs.vllm.cache_plugin.stores import BACKEND_MODULE, STORES, StoreConnector

log = logging.getLogger("vllm.yrnode")

SCHEDULER_MODULE = "vllm.v1.core.sched.scheduler"
_TIMEOUT_ARGUMENT = "req_timeout_ms"


@functools.cache
def register() -> None:
    patch_when_imported(bridge.SDK_MODULE, bridge.bridge_client)
    patch_when_imported(BACKEND_MODULE, bridge.bridge_backend)
    patch_when_imported(key_space.EXECUTOR_MODULE, key_space.patch_executor)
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


def _create_guard(
    store: StoreConnector, connector: Any, vllm_config: Any, role: Any, kv_cache_config: Any = None
) -> ConnectorGuard | None:
    """Return None if the connector gets no breaker. The last parameters are those of its constructor."""
    settings = read_settings()
    extra = vllm_config.kv_transfer_config.kv_connector_extra_config
    if not settings.enabled or extra.get("backend", "").lower() != "yuanrong":
        return None
    parallel = vllm_config.parallel_config
    is_worker = role.name == "WORKER"
    is_hidden = store.hides_failed_loads(connector, extra, kv_cache_config)
    path = Path(settings.directory, f"{FILE_PREFIX}{parallel.data_parallel_index}")
    # The scheduler's slot follows those of the workers.
    own_index = parallel.rank % parallel.world_size if is_worker else parallel.world_size
    state = SharedState(path, parallel.world_size + 1, own_index)
    suspects_all_loads = _may_span_nodes(parallel) and not extra.get("load_async")
    gate = SaveGate(state, hides_failed_loads=is_hidden, suspects_all_loads=suspects_all_loads)
    return ConnectorGuard(store, connector, settings, state, gate, is_worker=is_worker)


def _may_span_nodes(parallel_config: Any) -> bool:
    return bool(parallel_config.nnodes_within_dp > 1 or parallel_config.distributed_executor_backend == "ray")


class ConnectorGuard:
    """Puts the breaker into one connector, which is the scheduler's or a worker's."""

    def __init__(
        self,
        store: StoreConnector,
        connector: Any,
        settings: Settings,
        state: SharedState,
        gate: SaveGate,
        *,
        is_worker: bool,
    ) -> None:
        self._store = store
        self._connector = connector
        self._settings = settings
        self._state = state
        self._gate = gate
        self._is_worker = is_worker
        self._has_client = False

    def initialize_connector(self, initialize: Callable[[], None]) -> None:
        """Run the constructor with a replacement for the client's class, which it looks up only then."""
        module = importlib.import_module(self._store.client_module)
        client_class = getattr(module, self._store.client_name)
        setattr(module, self._store.client_name, functools.partial(self._create_client, client_class))
        try:
            initialize()
        finally:
            setattr(module, self._store.client_name, client_class)
        if self._is_worker and not self._has_client:
            self._state.record_defect("this vllm-ascend creates the datasystem's client in an unknown way")
            return
        with disabling_cache_on_error(self._state):
            wrap_method(self._connector, "wait_for_save", self._end_step)
            if not self._gate.hides_failed_loads:
                self._connector.yrnode_state = self._state
                wrap_method(self._connector, "bind_connector_metadata", self._begin_step)

    def _create_client(self, client_class: type, *args: Any, **kwargs: Any) -> GuardedClient:
        takes_timeout = _TIMEOUT_ARGUMENT in inspect.signature(client_class).parameters
        if takes_timeout and not kwargs.get(_TIMEOUT_ARGUMENT) and not self._gate.hides_failed_loads:
            kwargs[_TIMEOUT_ARGUMENT] = round(self._settings.copy_timeout_s * 1000)
        self._has_client = True
        return GuardedClient(client_class(*args, **kwargs), self._settings, self._state, self._gate)

    def _begin_step(self, bind: Callable[[Any], None], connector_metadata: Any) -> None:
        with disabling_cache_on_error(self._state):
            self._gate.begin_step(connector_metadata, is_saving=self._store.is_saving(self._connector))
        bind(connector_metadata)

    def _end_step(self, wait_for_save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # vLLM also saves after the forward pass has raised, when the blocks still hold the data of other prompts.
        if sys.exc_info()[0] is not None:
            self._gate.distrust_step()
        return wait_for_save(*args, **kwargs)


def _initialize_scheduler(initialize: Callable[..., None], scheduler: Any, *args: Any, **kwargs: Any) -> None:
    initialize(scheduler, *args, **kwargs)
    for connector in _list_connectors(getattr(scheduler, "connector", None)):
        if state := getattr(connector, "yrnode_state", None):
            with disabling_cache_on_error(state):
                spans_nodes = _may_span_nodes(scheduler.vllm_config.parallel_config)
                SchedulerGuard(scheduler, state, spans_nodes=spans_nodes).attach(connector)


def _list_connectors(connector: Any) -> Iterator[Any]:
    yield connector
    for inner in getattr(connector, "_connectors", ()):
        yield from _list_connectors(inner)

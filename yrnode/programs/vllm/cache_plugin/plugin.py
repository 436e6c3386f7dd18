"""The entry point, which vLLM calls in each process of a rank. It connects the parts of this folder to vLLM."""

from __future__ import annotations

import functools
import importlib
import inspect
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.programs.vllm.cache_plugin import bridge
from yrnode.programs.vllm.cache_plugin.guarded_client import GuardedClient
from yrnode.programs.vllm.cache_plugin.patching import disabling_cache_on_error, patch_when_imported, wrap_method
from yrnode.programs.vllm.cache_plugin.save_gate import SaveGate
from yrnode.programs.vllm.cache_plugin.scheduler_guard import SchedulerGuard
from yrnode.programs.vllm.cache_plugin.settings import Settings, read_settings
from yrnode.programs.vllm.cache_plugin.shared_state import FILE_PREFIX, SharedState

log = logging.getLogger("vllm.yrnode")

_STORE_PACKAGE = "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store"
BACKEND_MODULE = f"{_STORE_PACKAGE}.backend.yuanrong_backend"
CONNECTOR_MODULE = f"{_STORE_PACKAGE}.ascend_store_connector"
SCHEDULER_MODULE = "vllm.v1.core.sched.scheduler"
_TIMEOUT_ARGUMENT = "req_timeout_ms"


@functools.cache
def register() -> None:
    patch_when_imported(bridge.SDK_MODULE, bridge.bridge_client)
    patch_when_imported(BACKEND_MODULE, bridge.bridge_backend)
    patch_when_imported(CONNECTOR_MODULE, _patch_connector)
    patch_when_imported(SCHEDULER_MODULE, _patch_scheduler)


def _patch_connector(module: ModuleType) -> None:
    wrap_method(module.AscendStoreConnector, "__init__", _initialize_connector)


def _patch_scheduler(module: ModuleType) -> None:
    # vllm-ascend may have put a subclass in its place, from which not all schedulers inherit.
    base = next(each for each in module.Scheduler.__mro__ if each.__module__ == SCHEDULER_MODULE)
    wrap_method(base, "__init__", _initialize_scheduler)


def _initialize_connector(initialize: Callable[..., None], connector: Any, *args: Any, **kwargs: Any) -> None:
    try:
        guard = _create_guard(connector, *args, **kwargs)
    except Exception as e:
        log.warning("yrnode: the external cache has no circuit breaker: %r", e)
        guard = None
    if guard is None:
        initialize(connector, *args, **kwargs)
    else:
        guard.initialize_connector(lambda: initialize(connector, *args, **kwargs))


def _create_guard(connector: Any, vllm_config: Any, role: Any, kv_cache_config: Any = None) -> ConnectorGuard | None:
    """The parameters are those of a connector's constructor."""
    settings = read_settings()
    extra = vllm_config.kv_transfer_config.kv_connector_extra_config
    if not settings.enabled or extra.get("backend", "").lower() != "yuanrong":
        return None
    parallel = vllm_config.parallel_config
    is_worker = role.name == "WORKER"
    is_hidden = hides_failed_loads(connector, extra, kv_cache_config)
    path = Path(settings.directory, f"{FILE_PREFIX}{parallel.data_parallel_index}")
    # The scheduler's slot follows those of the workers.
    own_index = parallel.rank % parallel.world_size if is_worker else parallel.world_size
    state = SharedState(path, parallel.world_size + 1, own_index)
    suspects_all_loads = _may_span_nodes(parallel) and not extra.get("load_async")
    gate = SaveGate(state, hides_failed_loads=is_hidden, suspects_all_loads=suspects_all_loads)
    return ConnectorGuard(connector, settings, state, gate, is_worker=is_worker)


def _may_span_nodes(parallel_config: Any) -> bool:
    return bool(parallel_config.nnodes_within_dp > 1 or parallel_config.distributed_executor_backend == "ray")


def hides_failed_loads(connector: Any, extra: dict[str, Any], kv_cache_config: Any) -> bool:
    """Whether vLLM would compute on the blocks of a failed load, without reporting that to its scheduler."""
    backend = importlib.import_module(BACKEND_MODULE).YuanrongBackend
    # Before 0.23, a load returns nothing.
    if "list" not in str(inspect.signature(backend.get).return_annotation) or extra.get("use_layerwise"):
        return True
    is_hybrid = len(kv_cache_config.kv_cache_groups) > 1
    reports_requests = extra.get("load_async") and "get_transfer_results" in vars(type(connector))
    return is_hybrid and not reports_requests


class ConnectorGuard:
    """Puts the breaker into one connector, which is the scheduler's or a worker's."""

    def __init__(
        self, connector: Any, settings: Settings, state: SharedState, gate: SaveGate, *, is_worker: bool
    ) -> None:
        self._connector = connector
        self._settings = settings
        self._state = state
        self._gate = gate
        self._is_worker = is_worker
        self._has_client = False

    def initialize_connector(self, initialize: Callable[[], None]) -> None:
        """The backend imports the client's class in its constructor, so it gets the replacement."""
        sdk: Any = importlib.import_module(bridge.SDK_MODULE)
        client_class = sdk.HeteroClient
        sdk.HeteroClient = functools.partial(self._create_client, client_class)
        try:
            initialize()
        finally:
            sdk.HeteroClient = client_class
        if self._is_worker and not self._has_client:
            self._state.record_defect("this vllm-ascend creates the datasystem's client in an unknown way")
        elif not self._gate.hides_failed_loads:
            with disabling_cache_on_error(self._state):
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
            sender = self._connector.connector_worker.kv_send_thread
            is_saving = sender is not None and sender.request_queue.unfinished_tasks > 0
            self._gate.begin_step(connector_metadata, is_saving=is_saving)
        bind(connector_metadata)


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

"""Replace the datasystem's client in a KV connector of the scheduler or a worker, and hook the connector's steps."""

from __future__ import annotations

import functools
import importlib
import inspect
import logging
import sys
from collections.abc import Callable
from typing import Any

from yrnode.injected.cache_plugin.batched_client import BatchedClient
from yrnode.injected.cache_plugin.copy_progress import CopyProgress
from yrnode.injected.cache_plugin.guarded_client import GuardedClient
from yrnode.injected.cache_plugin.patching import disabling_cache_on_error
from yrnode.injected.cache_plugin.save_gate import SaveGate
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.injected.cache_plugin.shared_state import Operation, SharedState
from yrnode.injected.cache_plugin.stores import StoreConnector
from yrnode.injected.hooks import wrap_method

log = logging.getLogger("vllm.yrnode")

_TIMEOUT_ARGUMENT = "req_timeout_ms"
_WAITING_METHODS: dict[str, Operation] = {
    "start_load_kv": "load",
    "wait_for_layer_load": "load",
    "wait_for_save": "save",
    "handle_preemptions": "save",  # Here vllm-ascend 0.35 waits for the saves of the previous step.
}


class ConnectorGuard:
    """The guard without the circuit breaker: copies show progress, and a forward pass that raises saves nothing."""

    def __init__(self, store: StoreConnector, connector: Any, settings: Settings, progress: CopyProgress) -> None:
        self._store = store
        self._connector = connector
        self._settings = settings
        self._progress = progress
        self._clients: list[BatchedClient] = []

    def initialize_connector(self, initialize: Callable[[], None]) -> None:
        """Run the connector's constructor with the client's class replaced, so that it creates a wrapped client."""
        module = importlib.import_module(self._store.client_module)
        client_class = getattr(module, self._store.client_name)

        def create_client(*args: Any, **kwargs: Any) -> BatchedClient:
            self._clients.append(self._create_client(client_class, *args, **kwargs))
            return self._clients[-1]

        setattr(module, self._store.client_name, create_client)
        try:
            initialize()
        finally:
            setattr(module, self._store.client_name, client_class)
        self._attach()

    def _create_client(self, client_class: type, *args: Any, **kwargs: Any) -> BatchedClient:
        return BatchedClient(client_class(*args, **kwargs), self._settings.batch_bytes, self._progress)

    def _attach(self) -> None:
        try:
            self._follow_steps()
        except AttributeError as e:
            log.warning("yrnode: the cache plug-in cannot follow the steps of this vLLM: %r", e)

    def _follow_steps(self) -> None:
        wrap_method(self._connector, "wait_for_save", self._end_step)
        wrap_method(self._connector, "bind_connector_metadata", self._begin_step)
        for name, operation in _WAITING_METHODS.items():
            if hasattr(self._connector, name):
                wrap_method(self._connector, name, functools.partial(self._progress.wait_for, operation))

    def _begin_step(self, bind: Callable[[Any], None], connector_metadata: Any) -> None:
        self._progress.begin_step()
        bind(connector_metadata)

    def _end_step(self, wait_for_save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # vLLM also saves after the forward pass has raised, when the blocks still hold the data of other prompts.
        if sys.exc_info()[0] is not None:
            for client in self._clients:
                client.distrust_step()
        return wait_for_save(*args, **kwargs)


class BreakerGuard(ConnectorGuard):
    """The guard that also gives the connector the circuit breaker and the save gate."""

    def __init__(
        self,
        store: StoreConnector,
        connector: Any,
        settings: Settings,
        progress: CopyProgress,
        state: SharedState,
        gate: SaveGate,
        *,
        is_worker: bool,
    ) -> None:
        super().__init__(store, connector, settings, progress)
        self._state = state
        self._gate = gate
        self._is_worker = is_worker

    def _create_client(self, client_class: type, *args: Any, **kwargs: Any) -> GuardedClient:
        takes_timeout = _TIMEOUT_ARGUMENT in inspect.signature(client_class).parameters
        if takes_timeout and not kwargs.get(_TIMEOUT_ARGUMENT) and not self._gate.hides_failed_loads:
            kwargs[_TIMEOUT_ARGUMENT] = round(self._settings.copy_timeout_s * 1000)
        return GuardedClient(client_class(*args, **kwargs), self._settings, self._state, self._gate, self._progress)

    def _attach(self) -> None:
        if self._is_worker and not self._clients:
            self._state.record_defect("this vllm-ascend creates the datasystem's client in an unknown way")
            return
        with disabling_cache_on_error(self._state):
            self._follow_steps()
            if not self._gate.hides_failed_loads:
                self._connector.yrnode_state = self._state

    def _begin_step(self, bind: Callable[[Any], None], connector_metadata: Any) -> None:
        if not self._gate.hides_failed_loads:
            with disabling_cache_on_error(self._state):
                self._gate.begin_step(connector_metadata, is_saving=self._store.is_saving(self._connector))
        super()._begin_step(bind, connector_metadata)

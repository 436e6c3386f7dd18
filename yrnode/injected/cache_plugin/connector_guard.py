"""Guard a store's KV connector in the scheduler or a worker: wrap its client, and follow its steps."""

from __future__ import annotations

import functools
import importlib
import inspect
import math
import sys
from collections.abc import Callable
from typing import Any

from yrnode.injected.cache_plugin import early_store
from yrnode.injected.cache_plugin.breaker import Breaker
from yrnode.injected.cache_plugin.copy_progress import CopyProgress
from yrnode.injected.cache_plugin.guarded_client import GuardedClient
from yrnode.injected.cache_plugin.layerwise_loads import guard_layerwise_loads
from yrnode.injected.cache_plugin.patching import disabling_cache_on_error
from yrnode.injected.cache_plugin.pool_guard import PoolGuard
from yrnode.injected.cache_plugin.released_windows import await_saves
from yrnode.injected.cache_plugin.save_gate import STAMP, SaveGate
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.injected.cache_plugin.shared_state import Operation, SharedState
from yrnode.injected.cache_plugin.stores import (
    StoreConnector,
    list_loading_requests,
    loads_in_background,
    reloads_own_blocks,
)
from yrnode.injected.hooks import wrap_method

_TIMEOUT_ARGUMENT = "req_timeout_ms"
_WAITING_METHODS: dict[str, Operation] = {
    "start_load_kv": "load",
    "wait_for_layer_load": "load",
    "wait_for_save": "save",
    "handle_preemptions": "save",  # Here vllm-ascend 0.35 waits for the saves of the previous step.
}


class ConnectorGuard:
    """Gives one connector the circuit breaker and the save gate, and reports the failed loads that it would hide."""

    def __init__(
        self,
        store: StoreConnector,
        connector: Any,
        settings: Settings,
        progress: CopyProgress,
        state: SharedState,
        *,
        spans_nodes: bool,
    ) -> None:
        self._store = store
        self._connector = connector
        self._settings = settings
        self._progress = progress
        self._state = state
        self._spans_nodes = spans_nodes
        self._gate = SaveGate(state)
        self._breaker = Breaker(state, is_enabled=settings.enabled)
        self._has_client = False

    def initialize_with_datasystem(self, initialize: Callable[[], None]) -> None:
        """Run the connector's constructor with the client's class replaced, so that it creates a wrapped client."""
        module = importlib.import_module(self._store.client_module)
        client_class = getattr(module, self._store.client_name)
        setattr(module, self._store.client_name, functools.partial(self._create_client, client_class))
        try:
            initialize()
        finally:
            setattr(module, self._store.client_name, client_class)

    def _create_client(self, client_class: type, *args: Any, **kwargs: Any) -> GuardedClient:
        takes_timeout = _TIMEOUT_ARGUMENT in inspect.signature(client_class).parameters
        if self._settings.enabled and takes_timeout and not kwargs.get(_TIMEOUT_ARGUMENT):
            kwargs[_TIMEOUT_ARGUMENT] = round(self._settings.copy_timeout_s * 1000)
        self._has_client = True
        client = client_class(*args, **kwargs)
        return GuardedClient(client, self._settings, self._state, self._gate, self._breaker, self._progress)

    def attach_to_scheduler(self) -> None:
        wrap_method(self._connector, "get_num_new_matched_tokens", self._match_tokens)
        if early_store.is_early(self._connector):
            early_store.adapt_scheduler(self._connector)
        self._connector.yrnode_state = self._state

    def attach_to_worker(self) -> None:
        if not self._has_client:
            PoolGuard(self._state, self._gate, self._breaker).attach(self._connector)
        if early_store.is_early(self._connector):
            early_store.adapt_worker(self._connector)
        if getattr(self._connector, "use_layerwise", False):
            guard_layerwise_loads(self._connector, self._state, self._gate)
        self._connector.yrnode_watch_step = self._watch_step
        wrap_method(self._connector, "wait_for_save", self._end_step)
        wrap_method(self._connector, "bind_connector_metadata", self._begin_step)
        wrap_method(self._connector, "get_block_ids_with_load_errors", self._report_failed_loads)
        for name, operation in _WAITING_METHODS.items():
            if hasattr(self._connector, name):
                wrap_method(self._connector, name, functools.partial(self._progress.wait_for, operation))

    def _watch_step(self) -> Callable[[], bool]:
        """Return a function that tells whether a failed load may have corrupted the blocks of the present step.

        The other plug-in calls it before it lets decode use blocks that were pushed (`pushed_transfers.py`).
        """
        _, processed_step = getattr(self._connector._connector_metadata, STAMP, (0, math.inf))
        return lambda: self._state.suspect_step > processed_step

    def _match_tokens(self, match: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._state.is_open:
            self._state.count("lookup", "skipped")
            return 0, False
        return match(*args, **kwargs)

    def _begin_step(self, bind: Callable[[Any], None], connector_metadata: Any) -> None:
        with disabling_cache_on_error(self._state):
            self._gate.begin_step(connector_metadata, is_saving=self._store.is_saving(self._connector))
            if self._spans_nodes and self._may_fail_unseen(connector_metadata):
                self._gate.distrust_step()
        self._progress.begin_step()
        bind(connector_metadata)

    def _may_fail_unseen(self, metadata: Any) -> bool:
        """Return whether the step computes on a load, whose failure on another node this worker would not see."""
        if loads_in_background(self._connector) or reloads_own_blocks(self._connector):
            return False
        return bool(list_loading_requests(metadata))

    def _end_step(self, wait_for_save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        # vLLM also saves after the forward pass has raised, when the blocks still hold the data of other prompts.
        if sys.exc_info()[0] is not None:
            self._gate.distrust_step()
        wait_for_save(*args, **kwargs)
        await_saves(self._connector)

    def _report_failed_loads(self, list_invalid_blocks: Callable[[], set[int]]) -> set[int]:
        """Return the invalid blocks, and the negated number of each step with a failure that they do not cover.

        The store names either all blocks of a failed load or none, unless it loads layer by layer.
        """
        invalid = list_invalid_blocks()
        failed_steps = self._gate.pop_failed_steps()
        if not failed_steps or loads_in_background(self._connector):
            return invalid
        if invalid and not getattr(self._connector, "use_layerwise", False):
            return invalid
        return invalid | {-step for step in failed_steps}

"""With `use_layerwise`, notice the failed loads that no copy shows, and compute no layer before its blocks arrive."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from yrnode.injected.cache_plugin.patching import disabling_cache_on_error
from yrnode.injected.cache_plugin.save_gate import SaveGate
from yrnode.injected.cache_plugin.shared_state import SharedState
from yrnode.injected.cache_plugin.stores import reloads_own_blocks
from yrnode.injected.hooks import wrap_method


def guard_layerwise_loads(connector: Any, state: SharedState, gate: SaveGate) -> None:
    worker = connector.connector_worker

    def record_failure(original: Callable[..., None], *args: Any) -> None:
        gate.record_failed_load()
        original(*args)

    def register_caches(register: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        register(*args, **kwargs)
        with disabling_cache_on_error(state):
            _remove_timeouts(worker)

    wrap_method(connector, "register_kv_caches", register_caches)
    if hasattr(getattr(worker, "_data_plane", None), "_fail_load_preparation"):
        wrap_method(worker._data_plane, "_fail_load_preparation", record_failure)
    elif hasattr(worker, "_prepare_load_gvas"):
        _LeaseWatch(connector, gate).attach()


def _remove_timeouts(worker: Any) -> None:
    """Let each layer wait for its load. After 10 s, vllm-ascend 0.23 would compute without it.

    Later releases keep waiting by themselves, and need the timeout to notice that the loading thread has failed.
    """
    if not hasattr(worker.kv_recv_thread, "raise_if_failed"):
        for event in getattr(worker, "layer_load_finished_events", ()):
            wrap_method(event, "wait", lambda wait, *_, **__: wait())


class _LeaseWatch:
    """Notices that a block in memcache is gone between its lookup and its load, before vllm-ascend 0.35."""

    def __init__(self, connector: Any, gate: SaveGate) -> None:
        self._connector = connector
        self._gate = gate
        self._is_readable: dict[str, bool] = {}
        """The latest result for each key of the step's loads. The store asks again for some of them."""

    def attach(self) -> None:
        worker = self._connector.connector_worker
        wrap_method(worker, "_prepare_load_gvas", self._prepare_loads)
        wrap_method(worker.m_store, "batch_get_key_info", self._locate_blocks)
        wrap_method(worker.m_store, "batch_add_lease", self._lease_blocks)

    def _prepare_loads(self, prepare: Callable[[list[Any]], None], requests: list[Any]) -> None:
        self._is_readable = {}
        try:
            prepare(requests)
        except RuntimeError:
            # 0.26 and 0.30 would end the engine for a hybrid model. It is enough to fail the step's loads.
            if all(self._is_readable.values()) or reloads_own_blocks(self._connector):
                raise
            for request in requests:
                if request.load_spec:
                    request.load_spec.can_load = False
        finally:
            if not all(self._is_readable.values()):
                self._gate.record_failed_load()

    def _locate_blocks(self, locate: Callable[..., list[Any]], keys: list[str], *args: Any, **kwargs: Any) -> Any:
        places = locate(keys, *args, **kwargs)
        for key, place in itertools.zip_longest(keys, places or ()):
            self._is_readable[key] = self._is_readable.get(key, True) and place is not None and place.size() > 0
        return places

    def _lease_blocks(self, lease: Callable[..., list[int]], keys: list[str], *args: Any) -> list[int]:
        codes = lease(keys, *args)
        self._is_readable.update((key, code == 0) for key, code in itertools.zip_longest(keys, codes))
        return codes

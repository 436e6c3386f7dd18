"""The datasystem's client behind the circuit breaker. It has the methods of `HeteroClient`."""

from __future__ import annotations

import importlib.metadata
import re
import time
from collections.abc import Sequence
from concurrent import futures
from typing import Any

from yrnode.injected.cache_plugin.batched_client import MAX_BATCH_KEYS, BatchedClient, split_batches
from yrnode.injected.cache_plugin.breaker import PROBE_KEYS, Breaker
from yrnode.injected.cache_plugin.bridge import SDK_DISTRIBUTION
from yrnode.injected.cache_plugin.copy_progress import Copy, CopyProgress
from yrnode.injected.cache_plugin.save_gate import SaveGate
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.injected.cache_plugin.shared_state import Operation, SharedState

CONNECT_PATIENCE_S = 60.0
"""Long enough for a restart of the worker. A failed start would cost the group the loading of its weights."""
_CONNECT_PERIOD_S = 1.0
_WAIT_SLICES = 10
_AUTHENTICATION_ERROR = "AK/SK"
_FULL_CACHE_ERROR = re.compile(r"code: \[(Key not found|Out of memory)\]")


class GuardedClient(BatchedClient):
    """A `BatchedClient` that skips the cache while the breaker is open, and saves only if the save gate allows it."""

    def __init__(
        self,
        client: Any,
        settings: Settings,
        state: SharedState,
        gate: SaveGate,
        breaker: Breaker,
        progress: CopyProgress,
    ) -> None:
        super().__init__(client, settings.batch_bytes, progress)
        self._settings = settings
        self._state = state
        self._gate = gate
        self._breaker = breaker
        # With a single thread, abandoned lookups cannot pile up in a sick cache worker.
        self._lookups = futures.ThreadPoolExecutor(1, "yrnode-lookup")

    def init(self) -> None:
        """Connect to the worker. Datasystem 0.10 fails at once while that restarts, whatever its timeout."""
        deadline = time.monotonic() + CONNECT_PATIENCE_S
        while error := self._connect():
            if time.monotonic() >= deadline:
                raise RuntimeError(f"{_name_sdk()} cannot connect to its worker: {error}")
            time.sleep(_CONNECT_PERIOD_S)

    def _connect(self) -> RuntimeError | None:
        """Try once. If the worker rejects the keys, the rank serves without the cache instead of exiting."""
        try:
            self._client.init()
        except RuntimeError as e:
            if _AUTHENTICATION_ERROR not in str(e):
                return e
            self._state.disable_cache("the worker rejects its DATASYSTEM_ACCESS_KEY and DATASYSTEM_SECRET_KEY")
        return None

    def pre_register_device_memory(self, *args: Any, **kwargs: Any) -> None:
        # With Remote H2D, a client that has not connected would end the start here.
        if not self._state.is_disabled:
            self._client.pre_register_device_memory(*args, **kwargs)

    def exist(self, keys: list[str]) -> list[bool]:
        found: list[bool] = []
        for start in range(0, len(keys), MAX_BATCH_KEYS):
            batch = self._look_up(keys[start : start + MAX_BATCH_KEYS])
            if batch is None:
                return [False] * len(keys)
            found += batch
        self._breaker.record_success("lookup")
        return found

    def batch_is_exist(self, keys: list[str]) -> list[int]:
        return [int(is_found) for is_found in self.exist(keys)]

    def mset_d2h_from_multi_buffers(self, keys: list[str], *args: Any, **kwargs: Any) -> None:
        # The callers of this method save without a lookup.
        self._check_workers(keys)
        super().mset_d2h_from_multi_buffers(keys, *args, **kwargs)

    def _check_workers(self, keys: list[str]) -> None:
        """Look the keys up, which opens the breaker much sooner than a copy if one of their workers is faulty."""
        if keys and self._settings.enabled and not self._state.is_open:
            self._look_up(keys[:MAX_BATCH_KEYS])

    def _look_up(self, keys: list[str]) -> list[bool] | None:
        if self._state.is_open:
            self._state.count("lookup", "skipped")
            return None
        try:
            if not self._settings.enabled:
                return list(self._client.exist(keys))
            # A lookup touches no memory of the engine, so it can be abandoned.
            return _wait_for(self._lookups.submit(self._client.exist, keys), self._settings.lookup_timeout_s)
        except Exception as e:
            self._record_failure("lookup", keys, e)
            return None

    def _load(self, keys: list[str], sizes: Sequence[int], copy: Copy) -> list[str]:
        """Load the blocks in batches, and return the keys that were not loaded. A failure closes the save gate."""
        self._check_workers(keys)
        for part in split_batches(sizes, self._batch_bytes):
            if self._state.is_open:
                self._state.count("load", "skipped")
            elif self._copy_batch("load", keys, part, copy):
                continue
            self._gate.record_failed_load()
            return keys[part.start :]
        self._breaker.record_success("load")
        return []

    def _save(self, keys: list[str], sizes: Sequence[int], copy: Copy) -> bool:
        """Save the blocks in batches while the breaker and the save gate allow it. Return whether all were saved."""
        for part in split_batches(sizes, self._batch_bytes):
            if self._state.is_open or not self._gate.may_save():
                self._state.count("save", "skipped")
                return False
            if not self._copy_batch("save", keys, part, copy):
                return False
        self._breaker.record_success("save")
        return True

    def _copy_batch(self, operation: Operation, keys: list[str], part: slice, copy: Copy) -> bool:
        """Copy one batch, record a failure or a miss, and return whether the batch is complete.

        Only the client's own timeout limits a copy: an abandoned one could overwrite another request's blocks.
        It stays in the caller's thread, because the client takes the NPU from that thread.
        """
        began = time.monotonic()
        try:
            if not copy(part):
                return True
        except Exception as e:
            if not _FULL_CACHE_ERROR.match(str(e)):
                self._record_failure(operation, keys[part], e)
                return False
        took_s = time.monotonic() - began
        # A worker that has waited for a dead peer reports its blocks as missing, shortly before the timeout.
        if took_s > self._settings.copy_timeout_s / 2:
            self._record_failure(operation, keys[part], TimeoutError(f"incomplete after {took_s:.1f} s"))
        else:
            self._state.count(operation, "missed")
        return False

    def _record_failure(self, operation: Operation, keys: list[str], error: Exception) -> None:
        self._breaker.record_failure(operation, error, lambda: self._probe(keys[:MAX_BATCH_KEYS]))

    def _probe(self, failed_keys: list[str]) -> None:
        for keys in (PROBE_KEYS, failed_keys):
            began = time.monotonic()
            self._lookups.submit(self._client.exist, keys).result()
            took_s = time.monotonic() - began
            if took_s > self._settings.lookup_timeout_s:
                raise TimeoutError(f"a lookup took {took_s:.1f} s")


def _name_sdk() -> str:
    try:
        return f"the client of datasystem {importlib.metadata.version(SDK_DISTRIBUTION)}"
    except importlib.metadata.PackageNotFoundError:
        return "the client of the datasystem"


def _wait_for(lookup: futures.Future[list[bool]], timeout_s: float) -> list[bool]:
    """Return the result of a lookup, or raise TimeoutError.

    The wait is sliced, so that a pause of this process, as for garbage collection, does not count as a timeout.
    """
    for _ in range(_WAIT_SLICES):
        if futures.wait([lookup], timeout_s / _WAIT_SLICES).done:
            return lookup.result()
    lookup.cancel()
    raise TimeoutError(f"no response within {timeout_s:g} s")

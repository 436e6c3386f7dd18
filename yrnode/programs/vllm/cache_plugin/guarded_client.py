"""The datasystem's client behind the circuit breaker. It has the methods of `HeteroClient`."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from typing import Any

from yrnode.programs.vllm.cache_plugin.breaker import Breaker
from yrnode.programs.vllm.cache_plugin.save_gate import SaveGate
from yrnode.programs.vllm.cache_plugin.settings import Settings
from yrnode.programs.vllm.cache_plugin.shared_state import Operation, SharedState

MAX_BATCH_KEYS = 2000
PROBE_KEYS = [f"yrnode-probe-{number}" for number in range(256)]
"""Their hashes spread over the cache workers, as those of a long prompt do."""
_WAIT_SLICES = 10
_FULL_CACHE_ERROR = re.compile(r"code: \[(Key not found|Out of memory)\]")

Copy = Callable[[slice], list[str] | None]
"""Copies a part of a call's blocks. A load returns the keys that it has not found."""


class GuardedClient:
    def __init__(self, client: Any, settings: Settings, state: SharedState, gate: SaveGate) -> None:
        self._client = client
        self._settings = settings
        self._state = state
        self._gate = gate
        self._breaker = Breaker(state)
        # With a single thread, abandoned lookups cannot pile up in a sick cache worker.
        self._lookups = futures.ThreadPoolExecutor(1, "yrnode-lookup")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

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

    def mget_h2d(self, keys: list[str], blocks: list[Any], *args: Any, **kwargs: Any) -> list[str]:
        def copy(part: slice) -> Any:
            return self._client.mget_h2d(keys[part], blocks[part], *args, **kwargs)

        return self._load(keys, _measure_blocks(blocks), copy)

    def mset_d2h(self, keys: list[str], blocks: list[Any], *args: Any, **kwargs: Any) -> None:
        def copy(part: slice) -> None:
            self._client.mset_d2h(keys[part], blocks[part], *args, **kwargs)

        self._save(keys, _measure_blocks(blocks), copy)

    def mget_h2d_from_multi_buffers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], *args: Any, **kwargs: Any
    ) -> list[str]:
        def copy(part: slice) -> Any:
            return self._client.mget_h2d_from_multi_buffers(keys[part], addresses[part], sizes[part], *args, **kwargs)

        return self._load(keys, list(map(sum, sizes)), copy)

    def mset_d2h_from_multi_buffers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], *args: Any, **kwargs: Any
    ) -> None:
        def copy(part: slice) -> None:
            self._client.mset_d2h_from_multi_buffers(keys[part], addresses[part], sizes[part], *args, **kwargs)

        # The callers of this method save without a lookup.
        self._check_workers(keys)
        if not self._save(keys, list(map(sum, sizes)), copy):
            # Otherwise they would take the blocks for stored, and leave a gap in the prompt.
            raise RuntimeError("the blocks were not saved; `yrnode cache` shows the circuit breaker")

    def _check_workers(self, keys: list[str]) -> None:
        """Open the breaker if a worker of these keys is sick, which a lookup finds much sooner than a copy."""
        if keys and not self._state.is_open:
            self._look_up(keys[:MAX_BATCH_KEYS])

    def _look_up(self, keys: list[str]) -> list[bool] | None:
        if self._state.is_open:
            self._state.count("lookup", "skipped")
            return None
        try:
            # A lookup touches no memory of the engine, so it can be abandoned.
            return _wait_for(self._lookups.submit(self._client.exist, keys), self._settings.lookup_timeout_s)
        except Exception as e:
            self._record_failure("lookup", keys, e)
            return None

    def _load(self, keys: list[str], sizes: Sequence[int], copy: Copy) -> list[str]:
        """Return the keys that were not loaded."""
        # If vLLM computes on the blocks in any case, each of them must get its chance to arrive.
        must_try_all = self._gate.hides_failed_loads
        if not must_try_all:
            self._check_workers(keys)
        for part in [slice(0, None)] if must_try_all else split_batches(sizes, self._settings.batch_bytes):
            if self._state.is_open and not must_try_all:
                self._state.count("load", "skipped")
            elif self._copy_batch("load", keys, part, copy):
                continue
            self._gate.record_failed_load()
            return keys[part.start :]
        self._breaker.record_success("load")
        return []

    def _save(self, keys: list[str], sizes: Sequence[int], copy: Copy) -> bool:
        """Return whether all blocks were saved."""
        for part in split_batches(sizes, self._settings.batch_bytes):
            if self._state.is_open or not self._gate.may_save():
                self._state.count("save", "skipped")
                return False
            if not self._copy_batch("save", keys, part, copy):
                return False
        self._breaker.record_success("save")
        return True

    def _copy_batch(self, operation: Operation, keys: list[str], part: slice, copy: Copy) -> bool:
        """Only the client's own timeout limits a copy: an abandoned one could overwrite another request's blocks."""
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


def split_batches(sizes: Sequence[int], max_bytes: int) -> Iterator[slice]:
    """Yield consecutive parts of at most `max_bytes`. A larger block is a part of its own."""
    start = total = 0
    for index, size in enumerate(sizes):
        is_full = total + size > max_bytes or index - start == MAX_BATCH_KEYS
        if is_full and index > start:
            yield slice(start, index)
            start, total = index, 0
        total += size
    if sizes:
        yield slice(start, len(sizes))


def _measure_blocks(blocks: Sequence[Any]) -> list[int]:
    return [sum(blob.size for blob in block.blob_list) for block in blocks]


def _wait_for(lookup: futures.Future[list[bool]], timeout_s: float) -> list[bool]:
    """Wait in slices, so that a pause of this process, as for garbage collection, does not count as a timeout."""
    for _ in range(_WAIT_SLICES):
        if futures.wait([lookup], timeout_s / _WAIT_SLICES).done:
            return lookup.result()
    lookup.cancel()
    raise TimeoutError(f"no response within {timeout_s:g} s")

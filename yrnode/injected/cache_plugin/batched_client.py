"""The datasystem's client with its copies split into batches, so that a long one shows progress."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

from yrnode.injected.cache_plugin.copy_progress import Copy, CopyProgress

MAX_BATCH_KEYS = 2000


class BatchedClient(ABC):
    """Wraps the datasystem's `HeteroClient`, and passes all its kinds of load and save to `_load` and `_save`."""

    def __init__(self, client: Any, batch_bytes: int, progress: CopyProgress) -> None:
        self._client = client
        self._batch_bytes = batch_bytes
        self._progress = progress

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def mget_h2d(self, keys: list[str], blocks: list[Any], *args: Any, **kwargs: Any) -> list[str]:
        def copy(part: slice) -> Any:
            return self._client.mget_h2d(keys[part], blocks[part], *args, **kwargs)

        return self._load(keys, _measure_blocks(blocks), self._progress.watch("load", copy))

    def mset_d2h(self, keys: list[str], blocks: list[Any], *args: Any, **kwargs: Any) -> None:
        def copy(part: slice) -> None:
            self._client.mset_d2h(keys[part], blocks[part], *args, **kwargs)

        self._save(keys, _measure_blocks(blocks), self._progress.watch("save", copy))

    def mget_h2d_from_multi_buffers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], *args: Any, **kwargs: Any
    ) -> list[str]:
        def copy(part: slice) -> Any:
            return self._client.mget_h2d_from_multi_buffers(keys[part], addresses[part], sizes[part], *args, **kwargs)

        return self._load(keys, list(map(sum, sizes)), self._progress.watch("load", copy))

    def mset_d2h_from_multi_buffers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], *args: Any, **kwargs: Any
    ) -> None:
        def copy(part: slice) -> None:
            self._client.mset_d2h_from_multi_buffers(keys[part], addresses[part], sizes[part], *args, **kwargs)

        if not self._save(keys, list(map(sum, sizes)), self._progress.watch("save", copy)):
            # Otherwise the callers would take the blocks for stored, and leave a gap in the prompt.
            raise RuntimeError("the blocks were not saved; `yrnode cache` shows the circuit breaker")

    @abstractmethod
    def _load(self, keys: list[str], sizes: Sequence[int], copy: Copy) -> list[str]:
        """Load the blocks in batches, and return the keys that were not loaded."""

    @abstractmethod
    def _save(self, keys: list[str], sizes: Sequence[int], copy: Copy) -> bool:
        """Save the blocks in batches, and return whether all were saved."""


def split_batches(sizes: Sequence[int], max_bytes: int) -> Iterator[slice]:
    """Yield consecutive slices of the blocks with at most `max_bytes` each. A larger block is a slice of its own."""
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

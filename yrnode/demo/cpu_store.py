"""A KV connector with which vLLM on a CPU keeps its prompt blocks in the datasystem's worker.

It exists for the demo and the tests, and runs inside vLLM. The demo copies it into its own directory as
`yrnode_cpu_store`, where the cache plug-in finds it and adds the circuit breaker. No other rank gets the file.

Loads and saves are synchronous. A block's bytes depend on the kind of CPU, so all replicas must run on one machine.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import os
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata
from yr.datasystem import HeteroClient, KVClient, WriteMode

CONNECT_TIMEOUT_MS = 5000

Blocks = dict[str, int]
"""The numbers of blocks in the rank's KV cache, by their keys in the datasystem."""


class HostMemoryClient:
    """Copies blocks in host memory with the calls that `HeteroClient` has for an NPU. Each raises RuntimeError."""

    def __init__(self, req_timeout_ms: int = 0) -> None:
        host, _, port = os.environ["DS_WORKER_ADDR"].rpartition(":")
        self._values = KVClient(host, int(port), CONNECT_TIMEOUT_MS, req_timeout_ms=req_timeout_ms)
        self._values.init()
        # A lookup of KVClient keeps the GIL, so the circuit breaker could not abandon it.
        self._lookups = HeteroClient(host, int(port), CONNECT_TIMEOUT_MS, req_timeout_ms=req_timeout_ms)
        self._lookups.init()

    def exist(self, keys: list[str]) -> list[bool]:
        return list(self._lookups.exist(keys))

    def mset_d2h_from_multi_buffers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]]
    ) -> None:
        for key, block_addresses, block_sizes in zip(keys, addresses, sizes, strict=True):
            value = b"".join(_map_buffers(block_addresses, block_sizes))
            self._values.set(key, value, WriteMode.NONE_L2_CACHE_EVICT)

    def mget_h2d_from_multi_buffers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]]
    ) -> list[str]:
        """Copy the blocks into the buffers, and return the keys of those that are missing or have another size."""
        missing = []
        values = self._values.get(keys)
        for key, value, block_addresses, block_sizes in zip(keys, values, addresses, sizes, strict=True):
            if value is None or len(value) != sum(block_sizes):
                missing.append(key)
                continue
            rest = memoryview(value)
            for buffer in _map_buffers(block_addresses, block_sizes):
                buffer[:] = rest[: len(buffer)]
                rest = rest[len(buffer) :]
        return missing


def _map_buffers(addresses: list[int], sizes: list[int]) -> list[memoryview]:
    arrays = ((ctypes.c_char * size).from_address(address) for address, size in zip(addresses, sizes, strict=True))
    return [memoryview(array).cast("B") for array in arrays]


@dataclass
class RequestCopies:
    loads: Blocks
    saves: Blocks


@dataclass
class StepCopies(KVConnectorMetadata):  # type: ignore[misc]
    """What the worker loads before a step, and saves after it."""

    requests: list[RequestCopies] = field(default_factory=list)


@dataclass
class _TrackedRequest:
    """A request in the scheduler, with the numbers of the prompt's blocks that its next step loads."""

    request: Any
    to_load: range


class CpuStoreConnector(KVConnectorBase_V1):  # type: ignore[misc]
    """Saves and loads the blocks of prompts. vLLM creates one for its scheduler, and one for its worker."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        if vllm_config.device_config.device_type != "cpu":
            raise ValueError("CpuStoreConnector is only for vLLM on a CPU; on NPUs, use kv_connector.ascend_store")
        if vllm_config.parallel_config.world_size > 1 or len(kv_cache_config.kv_cache_groups) > 1:
            raise ValueError("CpuStoreConnector supports one worker process, and models with one kind of attention")
        super().__init__(vllm_config, role, kv_cache_config)
        model = vllm_config.model_config
        self._block_size = vllm_config.cache_config.block_size
        self._key_prefix = f"{model.model} {model.dtype} {vllm_config.cache_config.cache_dtype}".encode()
        self._client = HostMemoryClient()
        self._tracked: dict[str, _TrackedRequest] = {}
        self._layers: list[Any] = []
        self._failed_blocks: set[int] = set()

    # In the scheduler

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        """Return how many further tokens the cache has, and that their load is not asynchronous."""
        first = num_computed_tokens // self._block_size
        # The engine has to compute at least the prompt's last token.
        keys = self._list_keys(request, range(first, (request.num_prompt_tokens - 1) // self._block_size))
        hits = 0
        with contextlib.suppress(RuntimeError):
            hits = len(list(takewhile(bool, self._client.exist(keys)))) if keys else 0
        self._tracked[request.request_id] = _TrackedRequest(request, range(first, first + hits))
        return hits * self._block_size, False

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        # vLLM does not use the hits of some requests, such as those with logprobs of the prompt.
        if not num_external_tokens:
            self._tracked[request.request_id] = _TrackedRequest(request, range(0))

    def build_connector_meta(self, scheduler_output: Any) -> StepCopies:
        step = StepCopies()
        for request_id, new_tokens in scheduler_output.num_scheduled_tokens.items():
            if tracked := self._tracked.get(request_id):
                request = tracked.request
                prompt_end = min(request.num_computed_tokens + new_tokens, request.num_prompt_tokens)
                completed = range(request.num_computed_tokens // self._block_size, prompt_end // self._block_size)
                copies = RequestCopies(self._locate(request, tracked.to_load), self._locate(request, completed))
                tracked.to_load = range(0)
                if copies.loads or copies.saves:
                    step.requests.append(copies)
        return step

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, None]:
        """Let vLLM free the request's blocks at once, since no copy outlasts its step."""
        self._tracked.pop(request.request_id, None)
        return False, None

    def _list_keys(self, request: Any, part: range) -> list[str]:
        return [hashlib.sha256(self._key_prefix + request.block_hashes[number]).hexdigest() for number in part]

    def _locate(self, request: Any, part: range) -> Blocks:
        (block_ids,) = self._kv_cache_manager.get_block_ids(request.request_id)
        return dict(zip(self._list_keys(request, part), (block_ids[number] for number in part), strict=True))

    # In the worker

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        self._layers = [layer for _, layer in sorted(kv_caches.items())]
        for layer in self._layers:
            if len(layer) != self._kv_cache_config.num_blocks or not layer[0].is_contiguous():
                raise ValueError("CpuStoreConnector does not support the KV cache's layout in this release of vLLM")

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        for loads in (copies.loads for copies in self._get_connector_metadata().requests if copies.loads):
            try:
                missing = self._client.mget_h2d_from_multi_buffers(*self._describe_buffers(loads))
            except RuntimeError:
                missing = list(loads)
            self._failed_blocks.update(loads[key] for key in missing)

    def wait_for_save(self) -> None:
        # Any request of this step may have been computed on top of a block that failed to load.
        if self._failed_blocks:
            return
        for saves in (copies.saves for copies in self._get_connector_metadata().requests if copies.saves):
            with contextlib.suppress(RuntimeError):
                self._client.mset_d2h_from_multi_buffers(*self._describe_buffers(saves))

    def get_block_ids_with_load_errors(self) -> set[int]:
        failed, self._failed_blocks = self._failed_blocks, set()
        return failed

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing: a block is loaded with all its layers."""

    def save_kv_layer(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing: a block is saved with all its layers."""

    def _describe_buffers(self, blocks: Blocks) -> tuple[list[str], list[list[int]], list[list[int]]]:
        """Return the keys of the blocks, and for each block the addresses and the sizes of its layers."""
        addresses = [[layer[number].data_ptr() for layer in self._layers] for number in blocks.values()]
        sizes = [layer[0].nbytes for layer in self._layers]
        return list(blocks), addresses, [sizes] * len(blocks)

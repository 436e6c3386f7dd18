"""Gives KV blocks a content, so that a wrong block leads to a wrong answer.

As in a real model, the entry of a token depends on the weights, on all earlier tokens, and on the entries that each
worker really holds for them. So whatever is computed from a wrong block is wrong too, in all workers.
"""

import os
import zlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from vllm.distributed import get_tp_group

HEAD_SIZE = 640
"""A block then has 640 KiB. The datasystem uses shared memory only above 500 KiB, as for every real block."""
MEMORY_BYTES = 96 << 20


def has_content(config: Any) -> bool:
    """Blocks move only with the stand-in for the device, through the store and Mooncake."""
    return "libascendcl" in os.environ.get("LD_PRELOAD", "") and config.kv_transfer_config is not None


@dataclass(frozen=True)
class LayerEntries:
    """The keys or the values of one layer."""

    name: str
    entries: np.ndarray
    """By block, token and word."""
    group: int
    window: int | None


def list_layers(caches: dict[str, Any], plan: Any, windows: dict[str, int | None]) -> list[LayerEntries]:
    """`plan`: the engine's `KVCacheConfig`."""
    groups = {layer: at for at, group in enumerate(plan.kv_cache_groups) for layer in group.layer_names}
    return [
        LayerEntries(layer, tensor.view(torch.int64)[:, :, 0].numpy(), groups[layer], windows[layer])
        for layer, pair in caches.items()
        for tensor in pair
    ]


class BlockContent:
    def __init__(self, config: Any, layers: list[LayerEntries], answer_token: int, *, can_rewind: bool) -> None:
        """`can_rewind`: vLLM's second model runner cannot move a running request backwards."""
        self._weights = zlib.crc32(Path(config.model_config.model, "model.safetensors").read_bytes())
        self._block_size = config.cache_config.block_size
        self._layers = layers
        self._answer_token = answer_token
        self._can_rewind = can_rewind
        self._block_ids: dict[str, list[list[int]]] = {}
        """Of each request, by group."""
        self._positions: dict[str, int] = {}

    def run_step(
        self,
        step: Any,
        prompts: dict[str, list[int]],
        computed: dict[str, int],
        enter_layer: Callable[[str], AbstractContextManager[None]] | None = None,
    ) -> list[bool]:
        """Write the entries of the new tokens. Return for each request whether its earlier ones were right.

        With `enter_layer`, the layers are computed one after another, each within that context.
        """
        self._follow_requests(step)
        scheduled = step.num_scheduled_tokens
        is_right = {each: self._can_rewind or computed[each] >= self._positions[each] for each in scheduled}

        def compute(numbers: list[int]) -> None:
            for request, count in scheduled.items():
                places = range(computed[request], computed[request] + count)
                is_right[request] = self._compute(request, prompts[request], places, numbers, is_right[request])
                self._positions[request] = places.stop

        if enter_layer and scheduled:
            for name in dict.fromkeys(layer.name for layer in self._layers):
                with enter_layer(name):
                    compute([number for number, layer in enumerate(self._layers) if layer.name == name])
        else:
            compute(list(range(len(self._layers))))
        return list(is_right.values())

    def _follow_requests(self, step: Any) -> None:
        for request in step.finished_req_ids:
            self._block_ids.pop(request, None)
            self._positions.pop(request, None)
        cached = step.scheduled_cached_reqs
        for request, more in zip(cached.req_ids, cached.new_block_ids, strict=True):
            if request in getattr(cached, "resumed_req_ids", ()):
                self._block_ids[request], self._positions[request] = [[] for _ in more], 0
            for group, block_ids in enumerate(more or ()):
                self._block_ids[request][group] += block_ids
        for new in step.scheduled_new_reqs:
            self._block_ids[new.req_id], self._positions[new.req_id] = list(map(list, new.block_ids)), 0

    def _compute(self, request: str, prompt: list[int], new: range, numbers: list[int], is_intact: bool) -> bool:
        """Compute the layers with these numbers. `is_intact`: whether their input is right."""
        size = self._block_size
        start = new.start
        layers = {number: self._layers[number] for number in numbers}
        places = np.arange(new.stop)
        tokens = np.array((prompt + [self._answer_token] * len(places))[: len(places)])
        values = np.cumsum((tokens + 1) * (places + 7) ** 5) + self._weights
        blocks = [np.array(block_ids)[places // size] for block_ids in self._block_ids[request]]
        for number, layer in layers.items():
            read = places[max(start - layer.window + 1, 0) if layer.window else 0 : start]
            # Reading both ends of an entry is enough to find a short or shifted copy.
            for end in (0, -1):
                is_intact &= (
                    layer.entries[blocks[layer.group][read], read % size, end] == values[read] + number
                ).all()
        is_right = _holds_in_all_workers(is_intact)
        for number, layer in layers.items():
            written = (values[start:, None] + number) if is_right else -1
            layer.entries[blocks[layer.group][start:], places[start:] % size] = written
        return is_right


def _holds_in_all_workers(condition: bool) -> bool:
    violations = torch.tensor([int(not condition)])
    torch.distributed.all_reduce(violations, group=get_tp_group().cpu_group)
    return not violations.item()

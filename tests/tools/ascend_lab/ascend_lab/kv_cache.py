"""The KV cache of a tiny model: how its layers are described to the engine, and their tensors in the worker."""

import math
from typing import Any

import torch
from vllm.v1 import kv_cache_interface

from ascend_lab import block_content

HEAD_SIZE = 8
ALIGNMENT_BYTES = 2 << 20
"""MooncakeConnectorV1 demands it of the memory that several groups share."""
# vLLM 0.35 describes the KV cache by layer, and has only its second model runner.
IS_NEW = hasattr(kv_cache_interface, "KVCacheLayerConfig")
if IS_NEW:
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager
    from vllm_ascend.core.kv_cache_compat import FullAttentionSpec, SlidingWindowSpec
else:
    from vllm.v1.kv_cache_interface import FullAttentionSpec, SlidingWindowSpec


def get_head_size(config: Any) -> int:
    return block_content.HEAD_SIZE if block_content.has_content(config) else HEAD_SIZE


def list_windows(config: Any) -> dict[str, int | None]:
    """Return the sliding window of each layer, or None for full attention."""
    model = config.model_config.hf_config
    ratios = getattr(model, "compress_ratios", None) or [1] * model.num_hidden_layers
    return {
        f"model.layers.{i}.self_attn.attn": None if ratio else model.sliding_window for i, ratio in enumerate(ratios)
    }


def cache_spec(config: Any) -> dict[str, Any]:
    size = config.cache_config.block_size
    shape = {"block_size": size, "num_kv_heads": 1, "head_size": get_head_size(config), "dtype": torch.bfloat16}
    return {
        layer: SlidingWindowSpec(sliding_window=window, **shape) if window else FullAttentionSpec(**shape)
        for layer, window in list_windows(config).items()
    }


def layer_configs(config: Any) -> dict[str, Any]:
    managers = {
        layer: SlidingWindowManager.config(sliding_window=window) if window else FullAttentionManager.config()
        for layer, window in list_windows(config).items()
    }
    specs = cache_spec(config)
    return {layer: kv_cache_interface.KVCacheLayerConfig(managers[layer], specs[layer]) for layer in specs}


def cache_config(config: Any) -> Any:
    """What the EngineCore would plan for a model with one group, for the probe."""
    if IS_NEW:
        group = kv_cache_interface.KVCacheGroup.from_layers(layer_configs(config))
        sizes = {"hash_block_size": group.block_size, "cache_hit_alignment_tokens": group.block_size}
    else:
        layers = cache_spec(config)
        group, sizes = kv_cache_interface.KVCacheGroupSpec(list(layers), next(iter(layers.values()))), {}
    return kv_cache_interface.KVCacheConfig(16, [], [group], **sizes)


def allocate_caches(config: Any, plan: Any) -> dict[str, tuple[torch.Tensor, ...]]:
    """Return the keys and values of each layer. `plan`: the engine's `KVCacheConfig`."""
    block = (config.cache_config.block_size, 1, get_head_size(config))
    layers = list_windows(config)
    if len(plan.kv_cache_groups) == 1:
        return {layer: tuple(torch.zeros((2, plan.num_blocks, *block), dtype=torch.bfloat16)) for layer in layers}
    # The groups overlay each other, and the connectors copy a block's keys and values as one page.
    assert all(len(group.layer_names) == 1 for group in plan.kv_cache_groups)
    shape = (plan.num_blocks, 2, *block)
    size = math.prod(shape) * torch.bfloat16.itemsize
    memory = torch.zeros(size + ALIGNMENT_BYTES, dtype=torch.uint8)
    start = -memory.data_ptr() % ALIGNMENT_BYTES
    pages = memory[start : start + size].view(torch.bfloat16).view(shape)
    return dict.fromkeys(layers, pages.unbind(1))

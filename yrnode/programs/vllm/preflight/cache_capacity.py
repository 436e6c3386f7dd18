"""Calculate how many tokens the external cache holds. A model or setting that is not understood gives no figure.

The store keeps each KV head once, however many workers of a rank have it, so the parallel sizes do not matter.
With a 16-bit KV cache, each layer needs these bytes for a token, as does each MTP layer in use:

    multi-head or grouped-query attention   4 * num_key_value_heads * head_dim
    multi-head latent attention (MLA)       2 * (kv_lora_rank + qk_rope_head_dim)
    MLA with a sparse indexer               the same, and 2 * index_head_dim if the layer has its own indexer
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.config.vllm_arguments import parse_number
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.programs.vllm.preflight import model_files
from yrnode.programs.vllm.preflight.model_description import (
    ModelDescription,
    ModelReader,
    describe_served_model,
    is_pooling,
    read_model,
)
from yrnode.programs.vllm.preflight.rank_setup import list_cluster_setups

_KEPT_SHARE = 0.8
"""A worker that is nearly full evicts blocks until it uses this share of its memory."""
_ELEMENT_BYTES = {"auto": 2, "bfloat16": 2, "float16": 2, "half": 2, "float32": 4, "float": 4}
"""With `auto`, vLLM runs a model of 32 bits with 16."""
_MLA_TYPES = (
    "deepseek_v2",
    "deepseek_v3",
    "deepseek_v32",
    "glm_moe_dsa",
    "glm4_moe_lite",
    "kimi_k2",
    "pangu_ultra_moe",
)
"""vLLM caches the latent vector only for the model types that it lists."""
_OTHER_LAYOUT = re.compile(
    r"kv_shared|use_cla|cross_attention|is_encoder_decoder|block_configs|sparse_attention|total_ut_steps|attention_k_eq_v"
)
"""Keys of models whose layers share, repeat or extend their KV cache."""
_OTHER_CACHE = re.compile(r'(c8|kvpp|hisparse)\w*": (?!false|null|0)')
"""Keys of `additional-config` and `attention-config` that quantize or rearrange the KV cache."""
_METHODS_WITHOUT_LAYERS = ("ngram", "ngram_gpu", "suffix")


class UnknownLayout(Exception):
    """The configuration does not show the size of a token."""


@dataclass(frozen=True)
class CacheCapacity:
    """The tokens that the cache holds if they all have this size."""

    bytes_per_token: int
    tokens_per_node: int
    tokens: int
    """The capacity of all nodes. A block that several nodes have loaded takes memory on each of them."""


def compute_capacities(cluster: Cluster, read: ModelReader = read_model) -> dict[str, CacheCapacity]:
    """Return them by group, for the groups that load from the cluster's datasystem."""
    if not cluster.datasystem.enabled:
        return {}
    read = cache(read)
    sizes = group_pairs(
        (setup.group, compute_token_bytes(cluster.groups[setup.group].model, setup.flags, read))
        for setup in list_cluster_setups(cluster)
        if any(connector.uses_datasystem and connector.reads_cache for connector in setup.connectors)
    )
    workers = len(cluster.nodes.keys() - set(cluster.spares.nodes))
    capacities = {}
    for group, (size, *others) in sizes.items():
        if size and all(other == size for other in others):
            tokens = int(cluster.datasystem.shared_memory * _KEPT_SHARE) // size
            capacities[group] = CacheCapacity(size, tokens, tokens * workers)
    return capacities


def describe_capacities(capacities: Mapping[str, CacheCapacity]) -> list[str]:
    """Return a line for each size of a token."""
    groups = group_pairs((capacity, group) for group, capacity in capacities.items())
    lines = []
    for capacity, names in groups.items():
        owner = f" of {shorten_names(names)}" if len(groups) > 1 else ""
        held = f"about {_format_count(capacity.tokens_per_node)} tokens{owner}"
        if capacity.tokens > capacity.tokens_per_node:
            held += f" on each node, and up to {_format_count(capacity.tokens)} in all"
        size = f"{capacity.bytes_per_token / 1024:,.1f} KB per token"
        lines.append(f"the external KV cache holds {held} ({size}); for more, raise datasystem.shared_memory")
    return lines


def _format_count(count: int) -> str:
    """Round to two significant digits."""
    return f"{round(count, 2 - len(str(count))):,}"


def compute_token_bytes(directory: str, flags: Mapping[str, Any], read: ModelReader) -> int | None:
    """Return the bytes that one token takes in the store, or None if they are not known."""
    model = describe_served_model(directory, flags, read)
    if model_files.is_hybrid(model.config) or is_pooling(model, flags):
        return None
    config = model_files.get_text_config(model.config)
    try:
        return _count_elements(config, flags) * _get_element_bytes(model, flags)
    except UnknownLayout:
        return None


def _get_element_bytes(model: ModelDescription, flags: Mapping[str, Any]) -> int:
    quantization = model.config.get("quantization_config")
    has_scheme = isinstance(quantization, Mapping) and any(
        map(quantization.get, ("kv_cache_scheme", "kv_cache_quant_algo"))
    )
    settings = json.dumps([flags.get("additional-config"), flags.get("attention-config")]).lower()
    dtype = flags.get("kv-cache-dtype", "auto")
    size = _ELEMENT_BYTES.get(str(flags.get("dtype", "auto") if dtype == "auto" else dtype))
    # A quantized cache has scales, and a layout that depends on the release and the NPU.
    if size is None or model.has_quantized_cache or has_scheme or _OTHER_CACHE.search(settings):
        raise UnknownLayout
    return size


def _count_elements(config: Mapping[str, Any], flags: Mapping[str, Any]) -> int:
    """Count the numbers that all layers cache for one token."""
    if any(value and _OTHER_LAYOUT.search(key) for key, value in config.items()):
        raise UnknownLayout
    layers = _get_size(config, "num_hidden_layers") + _count_draft_layers(config, flags)
    if not config.get("kv_lora_rank"):
        return layers * _count_head_elements(config)
    if config.get("model_type") not in _MLA_TYPES:
        raise UnknownLayout
    latent = _get_size(config, "kv_lora_rank") + _get_size(config, "qk_rope_head_dim")
    return layers * latent + _count_indexer_elements(config, flags, layers)


def _count_head_elements(config: Mapping[str, Any]) -> int:
    """Count the keys and values of one layer with multi-head or grouped-query attention."""
    if "index_topk" in config:
        raise UnknownLayout
    if config.get("head_dim"):
        key = _get_size(config, "head_dim")
    else:
        key = _get_size(config, "hidden_size") // _get_size(config, "num_attention_heads")
    if config.get("v_head_dim") not in (None, key) or config.get("kv_channels") not in (None, key):
        raise UnknownLayout
    return 2 * key * _get_size(config, "num_key_value_heads")


def _count_indexer_elements(config: Mapping[str, Any], flags: Mapping[str, Any], layers: int) -> int:
    """Count the keys of sparse attention's indexers. A layer may share the indexer of an earlier one."""
    if "index_topk" not in config:
        return 0
    # Each worker of decode context parallelism then has a copy of these keys.
    if parse_number(flags.get("decode-context-parallel-size"), 1) > 1:
        raise UnknownLayout
    kinds = config.get("indexer_types")
    shared = kinds[: config["num_hidden_layers"]].count("shared") if isinstance(kinds, list) else 0
    return (layers - shared) * _get_size(config, "index_head_dim")


def _count_draft_layers(config: Mapping[str, Any], flags: Mapping[str, Any]) -> int:
    """Count the layers of the draft model.

    The store also gets the blocks of speculative decoding. Only those of MTP are described by the model itself.
    """
    speculation = flags.get("speculative-config")
    if speculation is None:
        return 0
    method = str(speculation.get("method")) if isinstance(speculation, Mapping) else ""
    if method in _METHODS_WITHOUT_LAYERS:
        return 0
    if not method.endswith("mtp"):
        raise UnknownLayout
    return _get_size(config, "num_nextn_predict_layers")


def _get_size(config: Mapping[str, Any], key: str) -> int:
    value = config.get(key)
    if type(value) is not int or not 0 < value < 1 << 31:
        raise UnknownLayout
    return value

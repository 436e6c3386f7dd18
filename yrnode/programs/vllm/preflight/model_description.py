"""What a model's directory and the flags of its rank show about its KV cache."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from yrnode.config.vllm_arguments import parse_number
from yrnode.process.paths import open_regular
from yrnode.programs.vllm.preflight import model_files

_POOLING_ARCHITECTURE = re.compile(
    r"(Model|Classification|TextEncoding|RewardModeling|MaskedLM|Retrieval|Ranking|ColBERT|ColQwen3(_5)?|JointSchema)$"
)
"""The endings by which vLLM chooses its runner, and those of the pooling models in its registry."""
_GENERATING_ARCHITECTURE = re.compile(r"(Chat|LM|LMHead|Diffusion|Audio|Ultravox|Omni|Aquila)Model$")
"""The exceptions in that registry."""
_SENTENCE_POOLING = re.compile(rb'"sentence_transformers\.[\w.]*Pooling"')
_QUANTIZED_CACHE = re.compile(rb'(kv_cache_type|fa_quant_type|indexer_quant_type|self_attn\.quant_type)"\s*:\s*"\w')
_C8_CACHE = re.compile(rb'"kv_cache_type"\s*:\s*"C8"')
_C8_LAYER = re.compile(rb"k_proj\.kv_cache_scale")
_MAX_FILE_BYTES = 1 << 27


@dataclass(frozen=True)
class ModelDescription:
    """The files of a model. It is empty if they cannot be read."""

    config: dict[str, Any] = field(default_factory=dict)
    has_pooling_module: bool = False
    """Sentence Transformers has saved it, perhaps with the architecture of a model that generates."""
    has_quantized_cache: bool = False
    has_c8_cache: bool = False
    """vllm-ascend gives its layers the attention for an INT8 cache. Models with latent attention have another one."""


ModelReader = Callable[[str], ModelDescription]


def read_model(directory: str) -> ModelDescription:
    path = Path(directory)
    if not path.is_absolute():
        return ModelDescription()
    quantization = _read_file(path / "quant_model_description.json")
    return ModelDescription(
        config=dict(model_files.load_model_config(path)),
        has_pooling_module=bool(_SENTENCE_POOLING.search(_read_file(path / "modules.json"))),
        has_quantized_cache=bool(_QUANTIZED_CACHE.search(quantization)),
        has_c8_cache=bool(_C8_CACHE.search(quantization) and _C8_LAYER.search(quantization)),
    )


def _read_file(file: Path) -> bytes:
    # The files of a Hugging Face snapshot are links.
    with contextlib.suppress(OSError, RuntimeError), open_regular(file.resolve()) as stream:
        return stream.read(_MAX_FILE_BYTES)
    return b""


def describe_served_model(model: str, flags: Mapping[str, Any], read: ModelReader) -> ModelDescription:
    """Describe the model with the configuration that vLLM uses with these flags."""
    description = read(model)
    config = read(str(flags["hf-config-path"])).config if "hf-config-path" in flags else description.config
    return replace(description, config=_merge_overrides(config, flags.get("hf-overrides")))


def _merge_overrides(config: Mapping[str, Any], overrides: object) -> dict[str, Any]:
    merged = dict(config)
    for key, value in overrides.items() if isinstance(overrides, Mapping) else ():
        is_nested = isinstance(value, Mapping) and isinstance(merged.get(key), Mapping)
        merged[key] = _merge_overrides(merged[key], value) if is_nested else value
    return merged


def is_pooling(model: ModelDescription, flags: Mapping[str, Any]) -> bool:
    """Whether vLLM serves it for embeddings, scores or classes instead of generating text."""
    if (runner := flags.get("runner", "auto")) != "auto":
        return bool(runner == "pooling")
    if flags.get("convert", "auto") not in ("auto", "none") or model.has_pooling_module:
        return True
    architectures = model.config.get("architectures")
    first = str(architectures[0]) if isinstance(architectures, list) and architectures else ""
    return bool(_POOLING_ARCHITECTURE.search(first)) and not _GENERATING_ARCHITECTURE.search(first)


def has_hybrid_cache(model: ModelDescription, flags: Mapping[str, Any]) -> bool:
    return model_files.is_hybrid(model.config) and not flags.get("disable-hybrid-kv-cache-manager")


def has_recurrent_state(model: ModelDescription) -> bool:
    """Whether some layers keep a state instead of keys and values, as Mamba and linear attention do."""
    return model_files.has_recurrent_layers(model_files.get_text_config(model.config))


def has_sliding_cache(model: ModelDescription, flags: Mapping[str, Any]) -> bool:
    """Whether a prompt can be so long that vLLM drops the blocks before a sliding window."""
    config = model_files.get_text_config(model.config)
    window = model_files.get_sliding_window(config)
    if not window or flags.get("disable-sliding-window"):
        return False
    # Without that manager, vLLM keeps all blocks in each layer of a hybrid model.
    if model_files.is_hybrid(config) and not has_hybrid_cache(model, flags):
        return False
    lengths = (parse_number(each, 0) for each in (flags.get("max-model-len"), config.get("max_position_embeddings")))
    return next((length > window for length in lengths if length > 0), True)

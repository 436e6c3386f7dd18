"""Read the settings that determine an engine's blocks from the configuration and the variables that it really has.

So it does not matter whether the cluster file, a wrapper of `vllm` or vLLM's own file has set them. Prefill and
decode share blocks, so the result has nothing in which they differ by design.
"""

from __future__ import annotations

import dataclasses
import importlib.metadata
import os
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any

from yrnode.injected.cache_plugin import block_settings

_PACKAGES = ("vllm", "vllm-ascend")
_OWN_PLUGINS = "yrnode_"
_SHARED_DESPITE = block_settings.ROLE_SETTINGS | block_settings.FURTHER_HARMLESS_KEYS


def list_store_settings(vllm_config: Any) -> list[Mapping[str, Any]]:
    """Return the `kv_connector_extra_config` of each of the engine's stores."""
    transfer = vllm_config.kv_transfer_config
    return list(_find_stores(transfer.kv_connector, transfer.kv_connector_extra_config)) if transfer else []


def _find_stores(name: str | None, extra: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    for inner in extra.get("connectors") or ():
        yield from _find_stores(inner.get("kv_connector"), inner.get("kv_connector_extra_config") or {})
    if "Store" in (name or ""):
        yield extra


def describe_engine(vllm_config: Any) -> dict[str, Any]:
    """Return the engine's settings that may affect its blocks, as values for JSON."""
    model = vllm_config.model_config
    stores = list_store_settings(vllm_config)
    return {
        **describe_value(vllm_config),
        "releases": list(map(_find_version, _PACKAGES)),
        "commit": getattr(model.hf_config, "_commit_hash", None),
        "stores": [describe_value(store, "ascend_store") for store in stores],
        "variables": _describe_variables(),
        "workers": _describe_workers(vllm_config),
        "stages": _describe_stages(vllm_config, stores),
        "unified cache": bool(vllm_config.scheduler_config.disable_hybrid_kv_cache_manager),
        # The state of a linear layer has room for them.
        "draft tokens": getattr(vllm_config.speculative_config, "num_speculative_tokens", 0) * model.is_hybrid,
        # This kind of RoPE chooses its factors by the length.
        "length": model.max_model_len if _has_long_rope(model.hf_text_config) else None,
    }


def describe_value(value: Any, setting: str = "") -> Any:
    """Return a part of vLLM's configuration without its harmless settings, in a form that is equal in each process.

    `setting`: the flag or field that has the value.
    """
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = (field.name for field in dataclasses.fields(value) if _is_harmful_field(field.name))
        value = {name: getattr(value, name, None) for name in names}
    if isinstance(value, Mapping):
        keys = (key for key in value if _is_harmful_key(_name_flag(setting), str(key)))
        return {str(key): describe_value(value[key], str(key)) for key in keys}
    if isinstance(value, (list, tuple)):
        return list(map(describe_value, value))
    if isinstance(value, (set, frozenset)):
        return sorted(map(str, value))
    if isinstance(value, str):
        return value.rstrip("/")
    if value is None or isinstance(value, (bool, int, float)):
        return value
    if isinstance(value, Enum) or type(value).__module__ == "torch":
        return str(value)
    # The text of a function or another object may have its address. The model's files determine these objects.
    return getattr(value, "__qualname__", type(value).__qualname__)


def _name_flag(field: str) -> str:
    return field if field in block_settings.HARMLESS_KEYS else field.replace("_", "-")


def _is_harmful_field(name: str) -> bool:
    is_derived = name.startswith("_") or name in block_settings.FIELDS_NOT_IN_KEYS
    return not is_derived and _name_flag(name) not in block_settings.HARMLESS_FLAGS


def _is_harmful_key(flag: str, key: str) -> bool:
    return key not in block_settings.HARMLESS_KEYS.get(flag, ()) and f"{flag}.{key}" not in _SHARED_DESPITE


def _describe_variables() -> dict[str, str]:
    names = set(filter(block_settings.is_harmful_variable, os.environ))
    names -= block_settings.ROLE_SETTINGS | block_settings.PIPELINE_SETTINGS
    variables = {name: os.environ[name] for name in names}
    if plugins := variables.get("VLLM_PLUGINS"):
        variables["VLLM_PLUGINS"] = ",".join(sorted(p for p in plugins.split(",") if not p.startswith(_OWN_PLUGINS)))
    return variables


def _describe_workers(vllm_config: Any) -> dict[str, Any]:
    """Describe how the workers of one stage divide a block."""
    parallel = vllm_config.parallel_config
    workers = {name: getattr(parallel, name, None) for name in block_settings.CONTEXT_PARALLEL_FIELDS}
    if not _has_whole_blocks(vllm_config):
        workers["tensor"] = parallel.tensor_parallel_size
        workers["draft"] = getattr(vllm_config.speculative_config, "draft_tensor_parallel_size", None)
    return workers


def _describe_stages(vllm_config: Any, stores: list[Mapping[str, Any]]) -> list[Any]:
    """Describe how a pipeline divides the layers. Decode may divide its blocks as prefill's stages do."""
    if vllm_config.kv_transfer_config.kv_role == "kv_consumer":
        for store in stores:
            if "prefill_pp_size" in store:
                return [int(store["prefill_pp_size"]), store.get("prefill_pp_layer_partition")]
    return [vllm_config.parallel_config.pipeline_parallel_size, os.environ.get("VLLM_PP_LAYER_PARTITION")]


def _has_whole_blocks(vllm_config: Any) -> bool:
    """Return whether each worker has whole blocks, as with latent attention alone, and not a share of the heads."""
    models = filter(None, (vllm_config.model_config, get_draft_model(vllm_config)))
    return all(model.use_mla and not model.is_hybrid for model in models)


def get_draft_model(vllm_config: Any) -> Any:
    return getattr(vllm_config.speculative_config, "draft_model_config", None)


def _find_version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def _has_long_rope(config: Any) -> bool:
    return any("longrope" in str(getattr(config, name, "")) for name in ("rope_parameters", "rope_scaling"))

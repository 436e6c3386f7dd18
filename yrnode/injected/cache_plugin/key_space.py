"""Give the blocks of each model, with its settings, keys that no other model has.

vLLM chains the hashes of a prompt's blocks from one first hash, and a store builds its keys from these hashes. So the
engine mixes its identity into that first hash. Its workers get the hashes from it, and cannot disagree.
"""

from __future__ import annotations

import functools
import importlib
import importlib.metadata
import json
import logging
import secrets
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.injected.cache_plugin.settings import Settings, read_settings
from yrnode.injected.hooks import wrap_method
from yrnode.injected.model_files import hash_model

log = logging.getLogger("vllm.yrnode")

EXECUTOR_MODULE = "vllm.v1.executor.abstract"
ENGINE_MODULE = "vllm.v1.engine.core"
HASH_MODULE = "vllm.v1.core.kv_cache_utils"
IDENTITY_FILE = "block-identity"
"""The file with the engine's identity. It shows the daemon that the rank's cache keys identify its model."""
_UNREADABLE = "unreadable"
_PACKAGES = ("vllm", "vllm-ascend")
_LAYOUT_KEYS = ("enable_kv_nz", "enable_sparse_")
"""The prefixes of the keys of `additional-config` that are known to change the layout of a block."""


def patch_executor(module: ModuleType) -> None:
    """Wrap the constructor of vLLM's executor, so that the model's identity is computed around its loading.

    An engine chooses the first hash only after the executor has loaded the weights.
    """
    wrap_method(module.Executor, "__init__", _initialize_executor)


def _initialize_executor(
    initialize: Callable[..., None], executor: Any, vllm_config: Any, *args: Any, **kwargs: Any
) -> None:
    try:
        settings = read_settings()
        identify = _prepare_identity(settings, vllm_config)
        identity = _sample(identify) if settings.block_digest else ""
    except Exception as e:
        log.warning("yrnode: the keys of cached blocks do not identify the model: %r", e)
        identity = ""
    initialize(executor, vllm_config, *args, **kwargs)
    if not identity:
        return
    try:
        _install(_confirm(identity, identify), settings)
    except Exception as e:
        log.warning("yrnode: the keys of cached blocks may not identify the model: %r", e)


def _prepare_identity(settings: Settings, vllm_config: Any) -> Callable[[], str]:
    """Return a function that hashes the model's current files together with the engine's settings.

    The settings are read now, because loading the model may change them.
    """
    parts = [settings.block_digest, settings.file_digest, _describe_engine(vllm_config)]
    fixed = json.dumps(parts, sort_keys=True, default=str)
    paths = _list_model_paths(vllm_config, settings)
    return lambda: sha256(" ".join((fixed, *map(hash_model, paths))).encode()).hexdigest()


def _describe_engine(vllm_config: Any) -> dict[str, Any]:
    """Return the engine's settings that affect its blocks. The cluster file may lack them if a wrapper sets them.

    Prefill and decode share blocks, so this has nothing in which they differ by design.
    """
    model = vllm_config.model_config
    additional = vllm_config.additional_config or {}
    return {
        "releases": list(map(_find_version, _PACKAGES)),
        "commit": getattr(model.hf_config, "_commit_hash", None),
        "overrides": model.hf_overrides,
        "dtype": model.dtype,
        "quantization": model.quantization,
        "cache dtype": vllm_config.cache_config.cache_dtype,
        "layout": {key: value for key, value in additional.items() if key.startswith(_LAYOUT_KEYS) and value},
        "workers": None if _has_whole_blocks(vllm_config) else vllm_config.parallel_config.tensor_parallel_size,
        # This kind of RoPE chooses its factors by the length.
        "length": model.max_model_len if _has_long_rope(model.hf_text_config) else None,
    }


def _has_whole_blocks(vllm_config: Any) -> bool:
    """Return whether each worker has whole blocks, as with latent attention alone, and not a share of the heads."""
    models = filter(None, (vllm_config.model_config, _get_draft_model(vllm_config)))
    return all(model.use_mla and not model.is_hybrid for model in models)


def _get_draft_model(vllm_config: Any) -> Any:
    return getattr(vllm_config.speculative_config, "draft_model_config", None)


def _find_version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def _has_long_rope(config: Any) -> bool:
    return any("longrope" in str(getattr(config, name, "")) for name in ("rope_parameters", "rope_scaling"))


def _list_model_paths(vllm_config: Any, settings: Settings) -> list[Path]:
    """List the paths whose files determine a block: the model, its draft model and its LoRA adapters.

    A block also has the layers of the draft model, and vLLM's hash has only the name of an adapter.
    """
    model = vllm_config.model_config
    draft = _get_draft_model(vllm_config)
    names = (model.model, model.hf_config_path, draft and draft.model, *settings.adapters)
    return list(dict.fromkeys(map(Path, filter(None, names))))


def _sample(identify: Callable[[], str]) -> str:
    """Return the identity of the present files, or `_UNREADABLE`."""
    try:
        return identify()
    except OSError as e:
        log.warning("yrnode: reading the model's files has failed: %s", e)
        return _UNREADABLE


def _confirm(identity: str, identify: Callable[[], str]) -> str:
    """Return the identity if the model's files have not changed during the load, and otherwise a random one.

    The engine may then have a mix of two models, and must share no blocks.
    """
    later = _sample(identify)
    if _UNREADABLE in (identity, later):
        reason = "could not be sampled"
    elif later != identity:
        reason = "have changed while it was loaded"
    else:
        return identity
    log.warning("yrnode: the model's files %s, so this engine shares no cached blocks until it restarts", reason)
    return secrets.token_hex()


def _install(identity: str, settings: Settings) -> None:
    mix = functools.partial(_mix_into_first_hash, identity)
    wrap_method(importlib.import_module(ENGINE_MODULE), "init_none_hash", mix)
    Path(settings.directory, IDENTITY_FILE).write_text(identity)
    log.info("yrnode: the cached blocks of this engine have the identity %s", identity[:16])


def _mix_into_first_hash(identity: str, choose: Callable[..., None], hash_function: Callable[[Any], bytes]) -> None:
    choose(hash_function)
    hashes: Any = importlib.import_module(HASH_MODULE)
    hashes.NONE_HASH = hash_function((hashes.NONE_HASH, identity))

"""Give the blocks of each model, with its settings, keys that no other model has.

vLLM chains the hashes of a prompt's blocks from one first hash, and a store builds its keys from these hashes. So the
engine mixes its identity into that first hash. Its workers get the hashes from it, and cannot disagree.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import logging
import secrets
import threading
import time
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.injected.cache_plugin.adapter_keys import AdapterKeys
from yrnode.injected.cache_plugin.engine_settings import describe_engine, get_draft_model, list_store_settings
from yrnode.injected.cache_plugin.loaded_weights import read_loaded_directories
from yrnode.injected.cache_plugin.settings import read_settings
from yrnode.injected.hooks import wrap_method
from yrnode.injected.model_files import hash_model

log = logging.getLogger("vllm.yrnode")

EXECUTOR_MODULE = "vllm.v1.executor.abstract"
ENGINE_MODULE = "vllm.v1.engine.core"
HASH_MODULE = "vllm.v1.core.kv_cache_utils"
IDENTITY_FILE = "block-identity"
"""The file with the engine's identity. It shows the daemon that the rank's cache keys identify its model."""
EPOCH_FILE = "block-epoch"
"""The file in which the daemon gives the engine a line for new keys, when a replica has saved corrupted blocks."""
_EPOCH_PERIOD_S = 0.5


def patch_executor(module: ModuleType) -> None:
    """Wrap the constructor of vLLM's executor, so that the model's identity is computed around its loading.

    An engine chooses the first hash only after the executor has loaded the weights.
    """
    wrap_method(module.Executor, "__init__", _initialize_executor)


def _initialize_executor(
    initialize: Callable[..., None], executor: Any, vllm_config: Any, *args: Any, **kwargs: Any
) -> None:
    if not list_store_settings(vllm_config):
        initialize(executor, vllm_config, *args, **kwargs)
        return
    try:
        # Loading the model may change the settings.
        parts = describe_engine(vllm_config) | {"files": _hash_models(vllm_config)}
    except Exception as e:
        parts = _share_nothing(f"its settings or files cannot be read ({e!r})")
    initialize(executor, vllm_config, *args, **kwargs)
    try:
        parts = _finish_identity(parts, executor, vllm_config) if "files" in parts else parts
    except Exception as e:
        parts = _share_nothing(f"its files or adapters cannot be identified ({e!r})")
    try:
        _install(json.dumps(parts, sort_keys=True))
    except Exception as e:
        log.warning("yrnode: the keys of cached blocks may not identify the model: %r", e)


def _hash_models(vllm_config: Any) -> dict[str, str]:
    """Return the digests of the model and of its draft model, whose layers a block also has."""
    model = vllm_config.model_config
    draft = get_draft_model(vllm_config)
    paths = map(Path, filter(None, (model.model, model.hf_config_path, draft and draft.model)))
    return {str(path): hash_model(path) for path in dict.fromkeys(paths)}


def _finish_identity(parts: dict[str, Any], executor: Any, vllm_config: Any) -> dict[str, Any]:
    """Add what the workers have loaded. If files have changed meanwhile, the engine may have a mix of two models."""
    loaded = read_loaded_directories(read_settings().directory)
    if parts["files"] != _hash_models(vllm_config) or any(hash_model(path) != digest for path, digest in loaded):
        return _share_nothing("the model's files have changed while it was loaded")
    if vllm_config.lora_config:
        AdapterKeys(vllm_config.lora_config).attach(executor, importlib.import_module(HASH_MODULE))
    return parts | {"further files": {str(path): digest for path, digest in loaded}}


def _share_nothing(reason: str) -> dict[str, Any]:
    log.warning("yrnode: this engine shares no cached blocks until it restarts, because %s", reason)
    return {"shares nothing": reason, "random": secrets.token_hex()}


def _install(parts: str) -> None:
    identity = sha256(parts.encode()).hexdigest()
    mix = functools.partial(_mix_into_first_hash, identity)
    wrap_method(importlib.import_module(ENGINE_MODULE), "init_none_hash", mix)
    Path(read_settings().directory, IDENTITY_FILE).write_text(identity)
    log.info("yrnode: the cached blocks of this engine have the identity %s", identity[:16])


def _mix_into_first_hash(identity: str, choose: Callable[..., None], hash_function: Callable[[Any], bytes]) -> None:
    choose(hash_function)
    hashes: Any = importlib.import_module(HASH_MODULE)
    own_hash = hashes.NONE_HASH = hash_function((hashes.NONE_HASH, identity))
    path = Path(read_settings().directory, EPOCH_FILE)

    def apply_epoch() -> None:
        # The file is missing or incomplete while the daemon replaces it.
        with contextlib.suppress(OSError):
            epoch, is_complete, _ = path.read_bytes().partition(b"\n")
            if is_complete:
                hashes.NONE_HASH = hash_function((own_hash, epoch)) if epoch else own_hash

    def follow_epoch() -> None:
        while True:
            time.sleep(_EPOCH_PERIOD_S)
            apply_epoch()

    apply_epoch()
    threading.Thread(target=follow_epoch, name="yrnode-epoch", daemon=True).start()

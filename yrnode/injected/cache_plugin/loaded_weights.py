"""Find the weights that the workers load from subdirectories of a model, which no index lists.

Only the model's class names them, and other subdirectories may hold further checkpoints. So each worker leaves the
digests of what it is about to load in the rank's directory, where the engine reads them.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.injected.cache_plugin.settings import read_settings
from yrnode.injected.hooks import wrap_method
from yrnode.injected.model_files import hash_model, list_model_files

log = logging.getLogger("vllm.yrnode")

LOADER_MODULE = "vllm.model_executor.model_loader.default_loader"
_PREFIX = "loaded-weights-"


def patch_loader(module: ModuleType) -> None:
    wrap_method(module.DefaultModelLoader, "_prepare_weights", _prepare_weights)


def _prepare_weights(
    prepare: Callable[..., Any], loader: Any, model_name_or_path: str, *args: Any, **kwargs: Any
) -> Any:
    result = prepare(loader, model_name_or_path, *args, **kwargs)
    try:
        for directory in _list_further_directories(Path(model_name_or_path), result[1]):
            _record_directory(directory)
    except OSError as e:
        log.warning("yrnode: this worker cannot add its further weights to the keys of cached blocks: %s", e)
    return result


def _list_further_directories(model: Path, files: list[str]) -> set[Path]:
    # The commit identifies a model from a hub.
    unlisted = set(map(Path, files)) - set(list_model_files(model).values()) if model.is_dir() else ()
    return {file.parent for file in unlisted}


def _record_directory(directory: Path) -> None:
    text = json.dumps([str(directory), hash_model(directory)])
    own = Path(read_settings().directory)
    # Other workers write the same file, and another engine of the rank may be reading it.
    temporary = own / f".{_PREFIX}{os.getpid()}"
    temporary.write_text(text)
    temporary.replace(own / f"{_PREFIX}{sha256(text.encode()).hexdigest()}")


def read_loaded_directories(rank_directory: str) -> list[tuple[Path, str]]:
    """Return each directory with its digest from before the load. It appears twice if it has changed meanwhile."""
    records = (json.loads(file.read_text()) for file in Path(rank_directory).glob(f"{_PREFIX}*"))
    return sorted((Path(directory), digest) for directory, digest in records)

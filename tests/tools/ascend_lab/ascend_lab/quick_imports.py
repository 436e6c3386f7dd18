"""Shortens the imports of torch, transformers and vLLM, which take most of a start. Their results stay the same."""

import gc
import importlib.metadata
import os
import pickle
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

CACHE = Path(sys.prefix) / "cache"
"""All labs of an installation share it, and a new installation begins without it."""


def compute_once(name: str, compute: Callable[[], Any]) -> Any:
    """Return the result of an earlier process, if there is one."""
    file = CACHE / f"{name}.pickle"
    with suppress(OSError):
        return pickle.loads(file.read_bytes())
    result = compute()
    # Some processes may not write there.
    with suppress(OSError):
        CACHE.mkdir(exist_ok=True)
        descriptor, draft = tempfile.mkstemp(dir=CACHE)
        with open(descriptor, "wb") as output:
            pickle.dump(result, output)
        os.chmod(draft, 0o644)
        os.replace(draft, file)
    return result


class TransformersImporter(MetaPathFinder):
    """At each import, transformers reads the file lists of all packages and the sources of all its models."""

    class Loader(SourceFileLoader):
        def exec_module(self, module: ModuleType) -> None:
            list_distributions = partial(compute_once, "distributions", importlib.metadata.packages_distributions)
            with patch.object(importlib.metadata, "packages_distributions", list_distributions):
                super().exec_module(module)
            models = Path(self.path).parents[1] / "models"
            scan = module.create_import_structure_from_path

            def scan_models_once(path: str) -> Any:
                if Path(path) in (models, models / "__init__.py"):
                    return compute_once("transformers-models", partial(scan, path))
                return scan(path)

            vars(module)["create_import_structure_from_path"] = scan_models_once

    def find_spec(self, name: str, path: Any, *_: object) -> ModuleSpec | None:
        if name != "transformers.utils.import_utils":
            return None
        spec = PathFinder.find_spec(name, path)
        assert spec
        assert spec.origin
        spec.loader = self.Loader(name, spec.origin)
        return spec


def get_source(stacklevel: int) -> str:
    """torch's own function resolves the path of every module to name the caller of an operator's registration."""
    frame = sys._getframe(stacklevel)
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def install() -> None:
    import torch

    torch._library.utils.get_source = get_source
    sys.meta_path.insert(0, TransformersImporter())
    # The imports create a million objects that stay, and each full collection would visit them all.
    young, middle, _ = gc.get_threshold()
    gc.set_threshold(young, middle, 1000)
    os.register_at_fork(before=gc.freeze)

"""Patch classes and objects of vLLM without changing its files."""

from __future__ import annotations

import functools
import importlib.util
import logging
import sys
from collections.abc import Callable
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

log = logging.getLogger("vllm.yrnode")


def wrap_method(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method of a class or an object. `wrapper` gets the original before the call's arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, call)


def patch_when_imported(name: str, patch: Callable[[ModuleType], None]) -> None:
    """Call `patch` with the module once vLLM has imported it.

    An exception in `patch` is only logged. Importing the module here would change the order in which vLLM and its
    platform patch each other.
    """
    if name in sys.modules:
        _apply_patch(patch, sys.modules[name])
    else:
        sys.meta_path.insert(0, _ImportHook(name, patch))


def _apply_patch(patch: Callable[[ModuleType], None], module: ModuleType) -> None:
    try:
        patch(module)
    except Exception as e:
        log.warning("yrnode: %s cannot patch %s: %r", __package__, module.__name__, e)


class _ImportHook(MetaPathFinder):
    """An import finder that patches one module right after Python has executed it."""

    def __init__(self, name: str, patch: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._patch = patch
        self._is_searching = False

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._is_searching = False
        if spec is not None:
            wrap_method(spec.loader, "exec_module", self._execute)
        return spec

    def _execute(self, execute: Callable[[ModuleType], None], module: ModuleType) -> None:
        execute(module)
        _apply_patch(self._patch, module)

"""Run as a program in front of `yrnode`: every function and method of explain/ then raises an exception."""

from __future__ import annotations

import gc
import importlib
import pkgutil
import sys
import types

if __name__ == "__main__":
    # modules of this directory have the names of other packages
    del sys.path[0]

from yrnode import explain
from yrnode.cli.main import main

BROKEN_EXPLANATIONS = (sys.executable, __file__)
"""The prefix for `RunningNode.start`."""


def _fail(*_: object, **__: object) -> None:
    raise ZeroDivisionError("a defect in explain/")


def break_explanations() -> None:
    """The code is replaced, so that it does not matter under which name a function was imported."""
    for module in pkgutil.walk_packages(explain.__path__, "yrnode.explain."):
        importlib.import_module(module.name)
    for function in gc.get_objects():
        if type(function) is types.FunctionType and function.__code__.co_filename.startswith(explain.__path__[0]):
            function.__code__ = _fail.__code__.replace(co_freevars=function.__code__.co_freevars)


if __name__ == "__main__":
    break_explanations()
    del sys.argv[0]
    sys.exit(main())

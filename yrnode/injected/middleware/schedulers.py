"""Find vLLM's scheduler in an engine, whichever subclass of it vllm-ascend or the user has chosen."""

from __future__ import annotations

import logging
from collections.abc import Callable
from types import ModuleType
from typing import Any

from yrnode.injected.hooks import patch_when_imported, wrap_method

log = logging.getLogger("vllm.yrnode")

SCHEDULER_MODULE = "vllm.v1.core.sched.scheduler"


def find_base_class(module: ModuleType) -> Any:
    """Return vLLM's own class. vllm-ascend may have put a subclass in its place, from which not all inherit."""
    return next(each for each in module.Scheduler.__mro__ if each.__module__ == SCHEDULER_MODULE)


def patch_when_created(*patches: Callable[[Any], None]) -> None:
    """Call each patch with every scheduler that has a KV connector. An exception in a patch is only logged.

    A method that is wrapped in the object also covers the subclasses that replace it.
    """

    def initialize_and_patch(initialize: Callable[..., None], scheduler: Any, *args: Any, **kwargs: Any) -> None:
        initialize(scheduler, *args, **kwargs)
        for patch in patches if getattr(scheduler, "connector", None) else ():
            try:
                patch(scheduler)
            except Exception as e:
                log.warning("yrnode: %s cannot patch the scheduler: %r", patch.__module__, e)

    def patch_module(module: ModuleType) -> None:
        wrap_method(find_base_class(module), "__init__", initialize_and_patch)

    patch_when_imported(SCHEDULER_MODULE, patch_module)


def list_connectors(connector: Any) -> list[Any]:
    """Return a connector, or the parts of a MultiConnector."""
    if not hasattr(connector, "_connectors"):
        return [connector]
    return [inner for part in connector._connectors for inner in list_connectors(part)]

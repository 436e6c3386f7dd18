"""What the parts of this plug-in need to change vLLM from outside."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from yrnode.programs.vllm.cache_plugin.shared_state import SharedState
from yrnode.relay.rank.hooks import patch_when_imported, wrap_method

__all__ = ["disabling_cache_on_error", "patch_when_imported", "wrap_method"]


@contextlib.contextmanager
def disabling_cache_on_error(state: SharedState) -> Iterator[None]:
    """An unknown release of vLLM must not fail because of this package."""
    try:
        yield
    except Exception as e:
        state.disable_cache(f"the circuit breaker does not support this vLLM ({type(e).__name__}: {e})")

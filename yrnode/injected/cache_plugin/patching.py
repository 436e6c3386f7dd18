"""Turn the cache off if a patch does not fit this release of vLLM."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from yrnode.injected.cache_plugin.shared_state import SharedState


@contextlib.contextmanager
def disabling_cache_on_error(state: SharedState) -> Iterator[None]:
    """Catch any exception of the block, and turn the external cache off until the rank restarts."""
    try:
        yield
    except Exception as e:
        state.disable_cache(f"the circuit breaker does not support this vLLM ({type(e).__name__}: {e})")

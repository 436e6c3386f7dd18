"""Use a node's worker as another program does."""

from __future__ import annotations

from pathlib import Path

from yrnode.store.cache_keys import load_cache_keys


def read_key_variables(state_dir: Path) -> dict[str, str]:
    """Return the variables with which a client authenticates, or none if the cluster has no keys."""
    keys = load_cache_keys(state_dir)
    return keys.variables if keys else {}

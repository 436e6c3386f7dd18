"""A node's copy of the cache's access keys. Other programs may read it as a file of variables."""

from __future__ import annotations

from pathlib import Path

from yrnode.model.cache_keys import CacheKeys, decode_cache_keys
from yrnode.process.paths import read_text
from yrnode.util.synced_files import replace_file

CACHE_KEYS_FILE = "cache-keys.env"
"""The file's name in the state directory."""


def load_cache_keys(state_dir: Path) -> CacheKeys | None:
    """Return None if the file is missing or damaged, or this user cannot read it."""
    return decode_cache_keys(read_text(state_dir / CACHE_KEYS_FILE).encode())


def save_cache_keys(state_dir: Path, keys: CacheKeys) -> None:
    """Write the file, which only this user can read. Raises OSError."""
    replace_file(state_dir / CACHE_KEYS_FILE, keys.encode())

"""Give a new cluster an API key if it has none. The calls block."""

from __future__ import annotations

import os
import re
import secrets
from dataclasses import replace
from pathlib import Path

from yrnode.config.paths import GENERATED_KEY_FILE
from yrnode.config.port_filter import listens_beyond_loopback
from yrnode.model.errors import UsageError
from yrnode.node.key_files import NAMED_KEYS_FILE
from yrnode.node.revisions.security import had_first_format
from yrnode.node.revisions.startup import LocalConfig
from yrnode.process.paths import read_text
from yrnode.programs.key_sources import collect_usable_keys, declines_key


def generate_first_key(local: LocalConfig) -> LocalConfig:
    """Return the configuration of a start, with a generated key if it may become a first revision that needs one.

    The nodes of an existing cluster have its revision, which replaces this one before any rank starts.
    """
    cluster, renderer = local.cluster, local.renderer
    if not local.may_create_cluster or had_first_format(renderer.state_dir):
        return local
    has_named_keys = os.path.lexists(renderer.state_dir / NAMED_KEYS_FILE)
    if not has_named_keys and not (cluster.generate_api_key and listens_beyond_loopback(cluster)):
        return local
    loaded = renderer.load_revision(local.current, cluster)
    # Beside a group with a key, one without it is refused.
    if loaded.error or any(collect_usable_keys(renderer.create_key_host(loaded)).values()):
        return local
    if all(map(declines_key, cluster.groups.values())):
        return local
    key = _read_restored_key(renderer.state_dir / GENERATED_KEY_FILE) or f"sk-{secrets.token_hex(24)}"
    return replace(local, current=replace(local.current, generated_key=key), cluster=cluster.with_generated_key(key))


def _read_restored_key(file: Path) -> str:
    """Return the key of an earlier cluster, or an empty string. Raises UsageError."""
    key = read_text(file).strip()
    if not re.fullmatch(r"[!-~]{0,255}", key):
        raise UsageError(f"{file}: this is not an API key; restore the file, or remove it to get a new key")
    return key

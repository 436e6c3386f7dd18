"""Find the API keys with which 0.7.0 or an earlier release has run a revision, which has no digests of them."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.programs.saved_keys import SavedKeys
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE


def restore_key_variables(
    cluster: Cluster, engine_env: Mapping[str, str], saved: SavedKeys, own_key: str | None, *, has_run: bool
) -> dict[str, str]:
    """Return the environment after `env_from` as that release had it. `has_run`: the node has had a revision.

    It used the daemon's own key only if the node had one at its first start, and it restored the variables that had
    lost their value.
    """
    env = dict(engine_env)
    restored = {}
    if cluster.is_secured and (saved.uses_daemon_key or not has_run):
        restored[API_KEY_VARIABLE] = saved.of_daemon
    elif env.get(API_KEY_VARIABLE) == own_key:
        env.pop(API_KEY_VARIABLE, None)
    restored |= saved.of_scripts.get(_digest_sources(cluster), {})
    is_lost = {name for name in restored if env.get(name, "").strip() in ("", cluster.generated_key)}
    return env | {name: value for name, value in restored.items() if value and name in is_lost}


def _digest_sources(cluster: Cluster) -> str:
    entries = [str(entry) if isinstance(entry, Path) else sorted(entry.items()) for entry in cluster.env_from]
    return hashlib.sha256(ascii(entries).encode()).hexdigest()[:16]

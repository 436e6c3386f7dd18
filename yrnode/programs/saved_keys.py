"""Give each group the API keys of its revision, also after their sources have changed. The calls block.

A revision has only the digests of its keys. Each node saves the keys themselves in a private file of `state_dir`.
So a key changes with a rollout alone, and survives a daemon that restarts without it.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from yrnode.config.arguments import merge_rank_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import CONFIG_FLAG, Group
from yrnode.config.layout import get_head_node, list_distinct_servers
from yrnode.programs.vllm.spec.api_key import API_KEY_FLAG, list_source_keys
from yrnode.programs.vllm.spec.config_file import find_file_args
from yrnode.relay.protocol.client_key import name_file_key
from yrnode.store.saved_file import SavedFile

FILE = "rank-keys"
"""`yrnode collect` would take a name that ends in `.json`."""
UNKNOWN_KEYS = (secrets.token_hex(24),)
"""They stand for keys that this node has never had, so that no rank or relay is open for that reason."""
MAX_UNUSED = 16
"""A daemon that starts has not yet loaded all revisions that it needs."""


@dataclass(frozen=True)
class SavedKeys:
    """The content of the file. `of_daemon`: the last key in the daemon's own environment, for the commands.

    The last two fields show the keys of a revision that has no digests (`compat/migration/rank_keys.py`).
    """

    by_digest: Mapping[str, tuple[str, ...]] = field(default_factory=dict, repr=False)
    of_daemon: str = field(default="", repr=False)
    uses_daemon_key: bool = False
    of_scripts: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)

    def add(self, keys: Iterable[tuple[str, ...]]) -> SavedKeys:
        return replace(self, by_digest={**self.by_digest, **{digest_keys(each): each for each in keys if each}})


def digest_keys(keys: Sequence[str]) -> str:
    """Return the digest of a group's keys, which is empty without any. That of a single key is its public name."""
    return name_file_key("\n".join(keys)) if keys else ""


def load_saved_keys(state_dir: Path) -> SavedKeys:
    return SavedFile(state_dir / FILE, SavedKeys).load() or SavedKeys()


def save_keys(
    state_dir: Path,
    keys: Iterable[tuple[str, ...]],
    used: Collection[str],
    of_daemon: str | None,
    *,
    is_first_start: bool = False,
) -> None:
    """Add keys to the file, and remove old ones whose digests are not `used`.

    A failure is reported as that of any saved file.
    """
    old = load_saved_keys(state_dir)
    known = old.add(keys).by_digest
    removed = [digest for digest in known if digest not in used][:-MAX_UNUSED]
    by_digest = {digest: each for digest, each in known.items() if digest not in removed}
    new = replace(old, by_digest=by_digest, of_daemon=of_daemon or old.of_daemon)
    if is_first_start and of_daemon:
        new = replace(new, uses_daemon_key=True)
    if new != old:
        with contextlib.suppress(OSError):
            SavedFile(state_dir / FILE, SavedKeys).write(new)


def keep_keys(cluster: Cluster, engine_env: Mapping[str, str], saved: SavedKeys) -> Cluster:
    """Return the cluster with the saved keys of each group whose sources may not give those of its revision."""
    kept = {
        name: group.with_keys(replace(group.keys, kept=keys))
        for name, group in cluster.groups.items()
        if (keys := _choose_kept_keys(cluster, group, engine_env, saved)) is not None
    }
    return cluster.model_copy(update={"groups": cluster.groups | kept}) if kept else cluster


def _choose_kept_keys(
    cluster: Cluster, group: Group, engine_env: Mapping[str, str], saved: SavedKeys
) -> tuple[str, ...] | None:
    digest = group.keys.digest
    if digest is None:
        return None
    keys = list_source_keys(cluster, group, engine_env)
    if digest_keys(keys) == digest:
        return keys if _depends_on_config_file(cluster, group, engine_env, keys) else None
    if not digest:
        return ()
    generated = (cluster.generated_key,)
    return generated if digest == digest_keys(generated) else saved.by_digest.get(digest, UNKNOWN_KEYS)


def _depends_on_config_file(
    cluster: Cluster, group: Group, engine_env: Mapping[str, str], keys: tuple[str, ...]
) -> bool:
    """Whether an edit of a config file would change these keys, and no server has other ones of its own."""
    args = merge_rank_args(group, get_head_node(group), 0)
    if args.get(API_KEY_FLAG) or not args.get(CONFIG_FLAG) or find_file_args(args) is None:
        return False
    return all(
        list_source_keys(cluster, group, engine_env, each) in (keys, ()) for each in list_distinct_servers(group)
    )

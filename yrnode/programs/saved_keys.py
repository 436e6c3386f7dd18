"""The variables from which the ranks have got their API keys, in a private file of `state_dir`. The calls block.

A daemon may restart without its own variable, or while a file that a script reads is missing. Its ranks then keep
their keys. Commands such as `yrnode verify` also find the daemon's key here.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.config.arguments import list_env_tables
from yrnode.config.cluster import Cluster
from yrnode.config.references import REFERENCE
from yrnode.process.lock import is_node_locked
from yrnode.programs.base.spec.host import KeyOrigin
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.store.saved_file import SavedFile

FILE = "rank-keys"
"""`yrnode collect` would take a name that ends in `.json`."""
MAX_SOURCES = 8


@dataclass(frozen=True)
class SavedKeys:
    """The content of the file.

    `of_daemon`: the last key in the daemon's own environment. `uses_daemon_key`: the node has had one since its first
    start; a later one would lock out the clients. `of_scripts`: by a digest of `env_from`, its variables for keys.
    """

    of_daemon: str = field(default="", repr=False)
    uses_daemon_key: bool = False
    of_scripts: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class NodeKeys:
    """The saved keys of one node. `own_key`: the one that is in the daemon's environment now."""

    cluster: Cluster
    saved: SavedKeys
    own_key: str | None = field(repr=False)

    @property
    def _uses_daemon_key(self) -> bool:
        # A node that joins a cluster of 0.6.0 has a first start too.
        return self.saved.uses_daemon_key and self.cluster.is_secured

    def add_daemon_key(self, env: Mapping[str, str]) -> dict[str, str]:
        """Return the environment with which `env_from` begins."""
        key = self.own_key or self.saved.of_daemon or self.own_key
        return {**env, API_KEY_VARIABLE: key} if self._uses_daemon_key and key is not None else dict(env)

    def find_origin(self, env: Mapping[str, str]) -> KeyOrigin:
        """Choose the variables for keys: those of the environment after `env_from`, or else the saved ones."""
        names = _list_key_variables(self.cluster)
        present = {name: env[name] for name in names if env.get(name, "").strip()}
        known = self.saved.of_scripts.get(_digest_sources(self.cluster), {})
        restored = {name: known[name] for name in names if name in known and name not in present}
        lost = list(restored)
        if self._uses_daemon_key and not self.own_key and present.get(API_KEY_VARIABLE) == self.saved.of_daemon:
            lost.append(API_KEY_VARIABLE)
        return KeyOrigin(
            present | restored,
            tuple(lost),
            ignores_daemon_key=bool(self.own_key) and not self._uses_daemon_key,
            has_daemon_key=bool(self.add_daemon_key({}).get(API_KEY_VARIABLE)),
        )

    def add_variables(self, variables: Mapping[str, str]) -> SavedKeys:
        """Return what is saved once the daemon uses these variables for keys."""
        of_daemon = self.own_key or (self.saved.of_daemon if self._uses_daemon_key else "")
        sources = dict(self.saved.of_scripts)
        if variables and self.cluster.env_from:
            digest = _digest_sources(self.cluster)
            sources[digest] = {**sources.pop(digest, {}), **variables}
        newest = dict(list(sources.items())[-MAX_SOURCES:])
        return SavedKeys(of_daemon, self._uses_daemon_key and bool(of_daemon), newest)


def load_node_keys(cluster: Cluster, state_dir: Path, caller_env: Mapping[str, str], *, is_daemon: bool) -> NodeKeys:
    """Load the saved keys. A command beside a running daemon ignores its own key, which may be that of a client."""
    is_first_start = not os.path.exists(state_dir / "revisions")
    saved = SavedFile(state_dir / FILE, SavedKeys).load() or SavedKeys(uses_daemon_key=is_first_start)
    with contextlib.suppress(OSError):
        if not is_daemon and is_node_locked(state_dir):
            return NodeKeys(cluster, saved, saved.of_daemon or None)
    return NodeKeys(cluster, saved, caller_env.get(API_KEY_VARIABLE))


def save_keys(cluster: Cluster, state_dir: Path, caller_env: Mapping[str, str], origin: KeyOrigin) -> None:
    """Save the keys with which the daemon has loaded a revision. A failure is reported as that of any saved file."""
    keys = load_node_keys(cluster, state_dir, caller_env, is_daemon=True).add_variables(origin.variables)
    file = SavedFile(state_dir / FILE, SavedKeys)
    if keys != (file.load() or SavedKeys()):
        with contextlib.suppress(OSError):
            file.write(keys)


def _list_key_variables(cluster: Cluster) -> list[str]:
    """List the key's variable, and those from which the cluster file builds it."""
    assignments = [item for _, table in list_env_tables(cluster) for item in table.items()]
    names: set[str] = set()
    found = {API_KEY_VARIABLE}
    while found:
        names |= found
        found = {other for name, value in assignments if name in found for other in REFERENCE.findall(value)} - names
    return sorted(names)


def _digest_sources(cluster: Cluster) -> str:
    entries = [str(entry) if isinstance(entry, Path) else sorted(entry.items()) for entry in cluster.env_from]
    return hashlib.sha256(ascii(entries).encode()).hexdigest()[:16]

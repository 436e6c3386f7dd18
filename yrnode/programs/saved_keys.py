"""The variables from which the ranks have got their API keys, in a private file of `state_dir`. The calls block.

A daemon may restart without its own variable, or while a file that a script reads is missing. Its ranks then keep
their keys. Commands such as `yrnode verify` also find the daemon's key here.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from yrnode.config import layout
from yrnode.config.arguments import list_env_tables
from yrnode.config.cluster import Cluster
from yrnode.config.references import REFERENCE
from yrnode.process import instance_token
from yrnode.process.lock import is_node_locked
from yrnode.programs.base.spec.host import KeyOrigin
from yrnode.programs.known_secrets import read_environment
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE, list_rank_keys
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
    # Delete in 0.8.0: the file without keys, which tells `add_running_keys` that the upgrade is over.
    if keys != (file.load() or (SavedKeys() if cluster.is_secured else None)):
        with contextlib.suppress(OSError):
            file.write(keys)


def add_running_keys(keys: NodeKeys, node: str, env: Mapping[str, str]) -> NodeKeys:
    """Add the variables of a running rank that would get no key from `env`. Delete in 0.8.0: 0.6.0 saved none.

    This is only for the first start after the upgrade. Later, a rank may have the key of another revision.
    """
    cluster = keys.cluster
    if cluster.is_secured or not cluster.env_from:
        return keys
    for server in layout.list_node_servers(cluster, node):
        state_dir = layout.get_node_directories(cluster, node).state_dir
        if os.path.exists(state_dir / FILE):
            break
        if list_rank_keys(cluster, cluster.groups[server.group], env, server):
            continue
        running = instance_token.scan_marked_processes(f"{cluster.cluster}/{node}/{server.name}/", state_dir)
        for process in (process for processes in running.values() for process in processes):
            if (variables := read_environment(process.pid)).get(API_KEY_VARIABLE):
                return replace(keys, saved=keys.add_variables(keys.find_origin(variables).variables))
    return keys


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

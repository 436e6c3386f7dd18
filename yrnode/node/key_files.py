"""A node's copies of the named keys. A single node has no others, because it takes no key from its etcd.

Two copies are in `state_dir`, so that one repairs the other. A third one is in `run_dir`, which lives as long as the
relay, and keeps a revocation that a full disk has not taken.
"""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce
from pathlib import Path

from yrnode.model.limits import Name
from yrnode.model.named_key import NamedKey, NamedKeys, select_news
from yrnode.process import json_file
from yrnode.store import codec
from yrnode.util.failure_counts import FAILURES
from yrnode.util.synced_files import replace_file

NAMED_KEYS_FILE = "named-keys.json"
COPY_FILE = "named-keys.copy"
"""The name of the two other copies. In `run_dir`, each `.json` is the record of a process."""
MAX_DESCRIBED_REVOCATIONS = 1000
"""Older revocations keep only their hash. It is never dropped, since an absent node or a backup may have the key."""
_OLD_REVOCATION = NamedKey("", revoked_at=0.0)


@dataclass(frozen=True)
class SavedNamedKeys:
    """The content of each copy. `revoked`: the hashes of the old revocations."""

    by_hash: Mapping[Name, NamedKey]
    revoked: tuple[Name, ...] = ()


class KeyFiles:
    """Reads and writes the copies. All calls block."""

    def __init__(self, state_dir: Path, run_dir: Path | None = None) -> None:
        self._lasting = (state_dir / NAMED_KEYS_FILE, state_dir / COPY_FILE)
        self._volatile = (run_dir / COPY_FILE,) if run_dir else ()
        self._versions: list[object] = []
        self.saved: NamedKeys | None = None
        """The keys that both copies in `state_dir` have. None if they may differ."""
        self.damaged: Mapping[Path, str] = {}
        """Why a copy in `state_dir` is unreadable, until it is replaced."""

    @property
    def paths(self) -> tuple[Path, ...]:
        return (*self._lasting, *self._volatile)

    def have_changed(self) -> bool:
        """Return whether a copy in `state_dir` has changed since the last `load` or `write`."""
        return self._read_versions() != self._versions

    def load(self) -> NamedKeys | None:
        """Return the keys of all readable copies, or None if there is no such copy. No file is changed."""
        self._versions = self._read_versions()
        copies = {}
        damaged = {}
        # An emptied `state_dir` is that of a new node, which must not inherit the keys in `run_dir`.
        for path in self.paths if any(self._versions) else ():
            try:
                if (found := _read_copy(path)) is not None:
                    copies[path] = found
            except (json_file.UnreadableFile, codec.InvalidValueError) as e:
                damaged[path] = str(e).removeprefix(f"{path}: ")
        keys = reduce(NamedKeys.merge, copies.values(), NamedKeys())
        is_saved = not any(select_news(keys.by_hash, copies.get(path, {})) for path in self._lasting)
        self.saved = keys if is_saved else None
        self.damaged = {path: why for path, why in damaged.items() if path in self._lasting}
        return keys if copies else None

    def write(self, keys: NamedKeys) -> None:
        """Replace all copies, and keep a damaged one under another name. Raises OSError if `state_dir` lacks one."""
        content = encode_keys(keys)
        for path in self._volatile:
            _replace_or_remove(path, content)
        try:
            for path in self._lasting:
                self._replace_lasting(path, content)
        except OSError:
            self.saved = None
            raise
        finally:
            self._versions = self._read_versions()
        self.saved = keys

    def _replace_lasting(self, path: Path, content: bytes) -> None:
        with FAILURES.attempt(f"save {path}", OSError):
            if path in self.damaged:
                json_file.rename_unreadable(path)
            replace_file(path, content)
        self.damaged = {other: why for other, why in self.damaged.items() if other != path}

    def _read_versions(self) -> list[object]:
        return [_read_version(path) for path in self._lasting]


def encode_keys(keys: NamedKeys) -> bytes:
    """Return the content of a copy."""
    return json_file.encode_json(codec.dump_record(_shorten_revocations(keys)))


def _read_version(path: Path) -> object:
    """Return a value that changes with the file, or None if there is no file."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    except OSError as e:
        return e.errno
    return found.st_ino, found.st_size, found.st_ctime_ns


def _read_copy(path: Path) -> dict[str, NamedKey] | None:
    # A limit of the size would be one of the revocations.
    data = json_file.read_json(path, is_limited=False)
    return None if data is None else parse_keys(data)


def parse_keys(data: object) -> dict[str, NamedKey]:
    """Return the keys of a copy's JSON. Raises InvalidValueError."""
    saved = codec.load_record(SavedNamedKeys, data)
    return {**saved.by_hash, **dict.fromkeys(saved.revoked, _OLD_REVOCATION)}


def _shorten_revocations(keys: NamedKeys) -> SavedNamedKeys:
    times = {key_hash: key.revoked_at for key_hash, key in keys.by_hash.items() if key.revoked_at is not None}
    recent = heapq.nlargest(MAX_DESCRIBED_REVOCATIONS, times, key=times.__getitem__)
    described = {**keys.valid, **{key_hash: keys.by_hash[key_hash] for key_hash in recent}}
    return SavedNamedKeys(described, tuple(key_hash for key_hash in times if key_hash not in described))


def _replace_or_remove(path: Path, content: bytes) -> None:
    """Write a copy into a directory that exists. An outdated copy must not stay, as it may once be the only one."""
    try:
        if path.parent.is_dir():
            replace_file(path, content)
    except OSError:
        with contextlib.suppress(OSError):
            path.unlink()

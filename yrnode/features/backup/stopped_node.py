"""Leave a backup in the `state_dir` of a node whose daemon does not run. Its next daemon restores it."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from yrnode.config.paths import FIRST_REVISION_FILE, GENERATED_KEY_FILE, PENDING_RESTORES
from yrnode.deploy.agent import agent
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.features.backup.archive import Backup
from yrnode.features.backup.local_files import parse_revision
from yrnode.features.backup.remote_node import encode_node_part
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.json_text import parse_object
from yrnode.model.named_key import NamedKeys
from yrnode.model.revision import Revision, get_number
from yrnode.node.key_files import NAMED_KEYS_FILE, encode_keys, parse_keys
from yrnode.node.revisions.files import STATE_FILE, TEXTS_DIR
from yrnode.process.paths import make_passable
from yrnode.store import codec
from yrnode.util.synced_files import replace_file


class StateDirectory(Protocol):
    """The `state_dir` of one node. Each failure is a CommandFailed."""

    def read(self, name: str) -> bytes | None:
        """Return the content of a file, or None if it is missing."""

    def write(self, name: str, content: bytes) -> None:
        """Write a private file as a whole."""


@dataclass(frozen=True)
class LocalState:
    path: Path

    def read(self, name: str) -> bytes | None:
        try:
            return (self.path / name).read_bytes()
        except FileNotFoundError:
            return None
        except OSError as e:
            raise CommandFailed(
                f"restore: {e.filename}: {e.strerror}; run this as root or the daemon's user"
            ) from None

    def write(self, name: str, content: bytes) -> None:
        try:
            make_passable(self.path)
            replace_file(self.path / name, content)
            if os.geteuid() == 0:
                # The daemon may have another user than this command.
                owner = self.path.stat()
                os.chown(self.path / name, owner.st_uid, owner.st_gid, follow_symlinks=False)
        except OSError as e:
            raise CommandFailed(f"restore: {e.filename} cannot be written: {e.strerror}") from None


@dataclass(frozen=True)
class RemoteState:
    connection: AgentConnection
    path: Path

    def read(self, name: str) -> bytes | None:
        (content,) = self.connection.call(agent.read, self.path / name)
        return None if content is None else bytes.fromhex(content)

    def write(self, name: str, content: bytes) -> None:
        self.connection.call(agent.create_directory, self.path, 0o711)
        self.connection.call(agent.write, self.path / name, 0o600, data=content)


def read_cluster_name(state: StateDirectory) -> str:
    """Return the name of the cluster that has run there, or an empty string."""
    current = str(parse_object(state.read(STATE_FILE) or b"").get("current"))
    with contextlib.suppress(UsageError, codec.InvalidValueError):
        if get_number(current):
            revision = codec.load_record(Revision, parse_object(state.read(f"{TEXTS_DIR}/{current}.json") or b""))
            return parse_revision(revision, Path("/")).cluster
    return ""


def is_empty(state: StateDirectory) -> bool:
    """Whether the node has no revision, so that its start may create a cluster."""
    return not parse_object(state.read(STATE_FILE) or b"").get("current")


def leave_backup(state: StateDirectory, backup: Backup, *, is_all_lost: bool) -> list[str]:
    """Write the files that the node lacks, and return warnings.

    An empty node gets the keys as files too, because its first start decides on the generated key.
    `is_all_lost`: no other node has a revision, which a file with a high number would replace.
    """
    # The archive is first: it shows `deploy` that the other files are yrnode's.
    state.write(PENDING_RESTORES.replace("*", str(int(backup.manifest.created_at))), encode_node_part(backup))
    if not is_empty(state):
        return _add_revocations(state, backup.keys)
    if is_all_lost:
        number = max(revision.number for revision in backup.records.revisions) + 1
        state.write(FIRST_REVISION_FILE, f"{number}\n".encode())
    if backup.keys.by_hash and state.read(NAMED_KEYS_FILE) is None:
        state.write(NAMED_KEYS_FILE, encode_keys(backup.keys))
    key = backup.records.current.generated_key.encode()
    present = (state.read(GENERATED_KEY_FILE) or b"").strip()
    if key and not present:
        state.write(GENERATED_KEY_FILE, key + b"\n")
    elif key and key != present:
        return [f"its {GENERATED_KEY_FILE} differs, and is kept; for the backup's, remove it and restore again"]
    return []


def _add_revocations(state: StateDirectory, keys: NamedKeys) -> list[str]:
    """Revoke the backup's revoked keys in the node's file, since its relay starts before the archive is merged."""
    if (content := state.read(NAMED_KEYS_FILE)) is None:
        return []
    try:
        present = NamedKeys(parse_keys(parse_object(content)))
    except codec.InvalidValueError:
        return [f"its {NAMED_KEYS_FILE} is damaged, so the backup's revocations apply only after the merge"]
    merged = present.merge({key_hash: key for key_hash, key in keys.by_hash.items() if key.is_revoked})
    if merged is not present:
        state.write(NAMED_KEYS_FILE, encode_keys(merged))
    return []

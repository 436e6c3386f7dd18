"""The revisions in `state_dir`: one file for each text, and one that lists those in use. All calls block."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.model.limits import Name
from yrnode.model.replacement import Replacements
from yrnode.model.revision import Revision, RolloutState, get_number, split_id
from yrnode.model.spec import CheckLimits
from yrnode.store.saved_file import SavedFile

STATE_FILE = "revisions.json"
TEXTS_DIR = "revisions"


@dataclass(frozen=True)
class SavedRevisions:
    """The saved part of `RevisionView`.

    `current`: empty until the node has a revision. `file`, `node`: what the daemon was started with.
    `scripts_digest`: of the scripts of `env_from`, when the revision became the current one.
    `accepted`: the last revision that has passed the checks of this node.
    """

    current: Name = ""
    installed: Mapping[Name, Name] = field(default_factory=dict)
    rollouts: Mapping[Name, RolloutState] = field(default_factory=dict)
    scripts_digest: Name = ""
    file: str = ""
    node: Name = ""
    check_limits: Mapping[str, Mapping[str, CheckLimits]] = field(default_factory=dict)
    replacements: Replacements = field(default_factory=Replacements)
    accepted: Name = ""

    @property
    def last_accepted(self) -> str:
        """The accepted revision, or the current one if no result of a check was saved."""
        return self.accepted or self.current


class RevisionFiles:
    """A damaged file counts as absent: etcd and the other nodes have its content too."""

    def __init__(self, state_dir: Path) -> None:
        self._texts = state_dir / TEXTS_DIR
        self._state = SavedFile(state_dir / STATE_FILE, SavedRevisions)

    def list_ids(self) -> list[str]:
        """Return the IDs of the saved revisions, newest first."""
        names = (path.stem for path in self._texts.glob("*.json"))
        return sorted(filter(get_number, names), key=get_number, reverse=True)

    def load_text(self, revision_id: str) -> Revision | None:
        if len(parts := split_id(revision_id)) == 2:
            settings, keys = map(self.load_text, parts)
            return settings.take_keys(keys) if settings and keys else None
        file = SavedFile(self._texts / f"{revision_id}.json", Revision)
        revision = file.load() if get_number(revision_id) else None
        return revision if revision is not None and revision.id == revision_id else None

    def save_text(self, revision: Revision) -> None:
        if not revision.keys_from and self.load_text(revision.id) != revision:
            SavedFile(self._texts / f"{revision.id}.json", Revision).write(revision)

    def remove_text(self, revision_id: str) -> None:
        with contextlib.suppress(OSError):
            (self._texts / f"{revision_id}.json").unlink()

    def load_state(self) -> SavedRevisions:
        return self._state.load() or SavedRevisions()

    def has_had_revision(self) -> bool:
        """Whether a daemon has run here with a revision, also if this user cannot read the files."""
        if not os.path.lexists(self._texts.with_name(STATE_FILE)):
            return False
        with contextlib.suppress(PermissionError):
            state = self._state.load()
            return state is None or bool(state.current)
        return True

    def save_state(self, state: SavedRevisions) -> None:
        self._state.write(state)


def hash_scripts(scripts: Iterable[Path]) -> str:
    digest = hashlib.sha256()
    for script in scripts:
        with contextlib.suppress(OSError):
            digest.update(script.read_bytes() if script.is_file() else b"")
    return digest.hexdigest()

"""Named API keys, and how the copies of several nodes merge without a leader.

A key is identified by its hash. Its record changes only once, when it is revoked, and is never deleted.
"""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from yrnode.model.errors import UsageError
from yrnode.model.limits import Name, Text, WallTime, truncate_fields

MAX_VALID_KEYS = 5000
MAX_NAME_LENGTH = 64
_PUNCTUATION = "._@-"


@dataclass(frozen=True)
class NamedKey:
    """The record of one key. `models`: the model names to which it is limited, if any.

    An old revocation may have lost its name.
    """

    name: Name
    models: tuple[Name, ...] = ()
    added_by: Text = ""
    added_at: WallTime = 0.0
    revoked_by: Text = ""
    revoked_at: WallTime | None = None

    def __post_init__(self) -> None:
        truncate_fields(self, "added_by", "revoked_by")

    @property
    def is_revoked(self) -> bool:
        return self.revoked_at is not None


@dataclass(frozen=True)
class NamedKeys:
    """All keys that a node remembers."""

    by_hash: Mapping[Name, NamedKey] = field(default_factory=dict)

    @cached_property
    def valid(self) -> dict[str, NamedKey]:
        return {key_hash: key for key_hash, key in self.by_hash.items() if not key.is_revoked}

    @cached_property
    def digest(self) -> str:
        """A short text that is equal on two nodes if they have the same valid keys."""
        return hashlib.sha256(" ".join(sorted(self.valid)).encode()).hexdigest()[:16]

    def find(self, name: str) -> dict[str, NamedKey]:
        """Return the keys with this name in any case, also the revoked ones."""
        wanted = name.casefold()
        return {key_hash: key for key_hash, key in self.by_hash.items() if name and key.name.casefold() == wanted}

    def merge(self, others: Mapping[str, NamedKey]) -> NamedKeys:
        """Return the keys of both. It is the same object if the others add nothing."""
        news = select_news(others, self.by_hash)
        return NamedKeys({**self.by_hash, **news}) if news else self

    def select_accepted(self, stored: Mapping[str, NamedKey], is_trusted: bool) -> Mapping[str, NamedKey]:
        """Select the records of etcd that count. An untrusted etcd can only revoke a key, which grants nothing."""
        if is_trusted:
            return stored
        return {
            key_hash: replace(key, revoked_by=record.revoked_by, revoked_at=record.revoked_at)
            for key_hash, key in self.valid.items()
            if (record := stored.get(key_hash)) and record.is_revoked
        }


def mark_revoked(keys: Mapping[str, NamedKey], user: str, now: float) -> dict[str, NamedKey]:
    """Return the revocations for those of the keys that are valid."""
    return {each: replace(key, revoked_by=user, revoked_at=now) for each, key in keys.items() if not key.is_revoked}


def select_news(keys: Mapping[str, NamedKey], known: Mapping[str, NamedKey]) -> dict[str, NamedKey]:
    """Select the keys and the revocations that `known` lacks."""
    return {
        key_hash: key
        for key_hash, key in keys.items()
        if key_hash not in known or (key.is_revoked and not known[key_hash].is_revoked)
    }


def normalize_name(typed: str) -> str:
    """Return a name in the form in which it is stored. Full-width letters become ordinary ones."""
    return unicodedata.normalize("NFKC", typed).strip()


def validate_name(name: str) -> None:
    """Raise UsageError unless the name is safe in a log, a label and a command line."""
    if not 0 < len(name) <= MAX_NAME_LENGTH:
        raise UsageError(f"keys add: a name has 1 to {MAX_NAME_LENGTH} characters, and this one has {len(name)}")
    if wrong := next(_find_wrong_characters(name), ""):
        shown = "a space" if wrong == " " else repr(wrong)
        advice = f"use letters, digits and {' '.join(_PUNCTUATION)} as in team-a"
        raise UsageError(f"keys add: a name cannot have {shown}; {advice}")
    if not name[0].isalnum():
        raise UsageError("keys add: a name must begin with a letter or a digit")


def _find_wrong_characters(name: str) -> Iterator[str]:
    # Some scripts write their vowels as combining marks.
    return (each for each in name if each not in _PUNCTUATION and unicodedata.category(each)[0] not in "LNM")

"""What must still be true in etcd when a write arrives. Otherwise the write fails, and the node decides again."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

KeyKind = Literal["record", "request", "fence", "replacements", "node"]


@dataclass(frozen=True)
class KeyUnchanged:
    """A key still has the value that the decision was based on."""

    kind: KeyKind
    name: str
    mod_revision: int  # 0: it has no valid value


@dataclass(frozen=True)
class NoLaterRequest:
    """Requires that no operator's request was written after this version of the store. Requests are never deleted."""

    store_version: int


@dataclass(frozen=True)
class SameData:
    """Requires that etcd was neither emptied nor replaced."""

    etcd_data_id: str


@dataclass(frozen=True)
class RingUnused:
    """Requires that no worker that may still run has a key in the datasystem's ring."""

    stopped_nodes: frozenset[str]  # their workers have ended, but their keys may not have expired yet


Condition = KeyUnchanged | NoLaterRequest | SameData | RingUnused

"""Recognize that a cluster file undoes recent revisions, as an outdated copy of the file does. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

from yrnode.config.cluster import Cluster
from yrnode.config.diff import diff_settings


@dataclass(frozen=True)
class Reversal:
    equal_revision: int = 0
    """The earlier revision from which the file differs at most in comments and formatting, or 0."""
    undone_keys: dict[int, list[str]] = field(default_factory=dict)
    """Maps a revision's number to the keys that the file sets back to their values before that revision."""


def find_reversal(cluster: Cluster, history: Mapping[int, Cluster]) -> Reversal:
    """Return which revisions `cluster` undoes. `history` has them by number, and the highest is the current one."""
    values = cluster.model_dump(mode="json")
    differences = {
        number: [change.key for change in diff_settings(revision.model_dump(mode="json"), values)]
        for number, revision in history.items()
    }
    changed = differences[max(history)]
    if not changed:
        return Reversal()
    undone = {}
    for later, earlier in pairwise(sorted(history, reverse=True)):
        if restored := [key for key in changed if not any(_overlap(key, other) for other in differences[earlier])]:
            undone[later] = restored
            changed = [key for key in changed if key not in restored]
    return Reversal(max((number for number in history if not differences[number]), default=0), undone)


def _overlap(key: str, other: str) -> bool:
    return key == other or key.startswith(f"{other}.") or other.startswith(f"{key}.")

"""Versions of yrnode, and the one that all nodes of a cluster have reached."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from yrnode.model.formats import Extensible
from yrnode.model.limits import Name, WallTime

FIRST_VERSION = "0.1.0"
"""It knows no cluster version, keeps no unknown field, and takes an unknown name for damage."""
SECOND_VERSION = "0.2.0"
THIRD_VERSION = "0.3.0"
FOURTH_VERSION = "0.4.0"
FIFTH_VERSION = "0.5.0"
SIXTH_VERSION = "0.6.0"
COMMAND_CHANGES = (SECOND_VERSION,)
"""The versions that changed the command line or environment of a rank for the same cluster file, oldest first."""
READINGS = (FIRST_VERSION, SECOND_VERSION, THIRD_VERSION)
"""The versions that read the same text of a cluster file otherwise than the one before, oldest first."""
RELAY_READING = "0.7.0"
"""The reading of a text whose router gets a relay that the text does not name. It includes the last of `READINGS`."""
STORED_READINGS = (*READINGS, RELAY_READING)
"""The readings that a revision can have."""
_NUMBERS = re.compile(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", re.ASCII)


@dataclass(frozen=True)
class ClusterVersion(Extensible):
    """The version that all nodes ran, or had passed, at `reached_at`. It never decreases."""

    version: Name = FIRST_VERSION
    reached_at: WallTime = 0.0
    mod_revision: int = 0


@lru_cache
def parse_version(version: str) -> tuple[int, ...]:
    """Return the numbers of a version, for comparisons. A text without them counts as the first version."""
    found = _NUMBERS.match(version)
    return tuple(map(int, found.groups())) if found else parse_version(FIRST_VERSION)


def is_before(version: str, other: str) -> bool:
    return parse_version(version) < parse_version(other)

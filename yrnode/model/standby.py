"""A standby is a Python process that has imported vLLM, and becomes the next instance of its rank."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from yrnode.model.spec import ComponentSpec

STANDBY_BYTES = 1024**3
"""The memory that is planned for each standby."""


class StandbyState(str, Enum):
    IMPORTING = "importing"
    WAITING = "waiting"


@dataclass(frozen=True)
class StandbyStatus:
    """The state of one standby. `memory_bytes`: resident, including libraries that it shares with the rank."""

    state: StandbyState
    pid: int
    memory_bytes: int


def get_standby_name(rank: str) -> str:
    """Return the name that stands for a rank's standby in marks, records and file names."""
    return f"{rank}.standby"


def list_marked_names(specs: Iterable[ComponentSpec]) -> set[str]:
    """Return the names of these components and of their standbys. Processes with another name are leftovers."""
    return {name for s in specs for name in ((s.name, get_standby_name(s.name)) if s.standby else (s.name,))}

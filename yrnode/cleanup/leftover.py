"""A finding of `yrnode clean`: something that may be left over, its owner, and whether it can be removed."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from yrnode.process.shared_memory import SharedMemorySegment

if TYPE_CHECKING:
    from yrnode.interface.commands import LeftoverJson


class LeftoverStatus(str, Enum):
    REMOVABLE = "removable"  # certainly left by an instance of this node, and not in use
    IN_USE = "in use"
    NOT_OURS = "not ours"
    UNKNOWN = "unknown"  # may be in use or belong to something else, so it is not removed


@dataclass(frozen=True)
class Leftover:
    """`age_s` and `size`, in bytes, are None where they mean nothing. `paths`, `segments` and `mark` identify files,
    shared memory and processes for the removal. `started_ticks`: the start of the instance that left it, in clock
    ticks since boot. `blocks_start`: a component cannot start, although this does not belong to yrnode."""

    kind: str
    description: str
    owner: str
    status: LeftoverStatus
    reason: str
    age_s: float | None = None
    size: int | None = None
    paths: tuple[str, ...] = ()
    segments: tuple[SharedMemorySegment, ...] = ()
    mark: str = ""
    started_ticks: int = 0
    blocks_start: bool = False

    @property
    def needs_attention(self) -> bool:
        """Whether it should be removed, by `yrnode clean` or by hand."""
        return self.status in (LeftoverStatus.REMOVABLE, LeftoverStatus.UNKNOWN) or self.blocks_start

    def to_dict(self) -> LeftoverJson:
        """The fields that a reader of the JSON output needs."""
        return {
            "kind": self.kind,
            "description": self.description,
            "owner": self.owner,
            "age_s": self.age_s,
            "size": self.size,
            "status": self.status.value,
            "reason": self.reason,
            "paths": list(self.paths),
        }

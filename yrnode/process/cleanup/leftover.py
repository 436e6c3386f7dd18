"""A finding of `yrnode clean`: something that may be left over, its owner, and whether it can be removed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from yrnode.interface.commands import LeftoverJson


class LeftoverStatus(str, Enum):
    REMOVABLE = "removable"  # certainly left by an instance of this node, and not in use
    IN_USE = "in use"
    NOT_OURS = "not ours"
    UNKNOWN = "unknown"  # may be in use or belong to something else, so it is not removed


@dataclass(frozen=True)
class Leftover:
    """One line of `yrnode clean`."""

    kind: str
    description: str
    owner: str
    status: LeftoverStatus
    reason: str
    age_s: float | None = None
    size: int | None = None
    """The size in bytes."""
    paths: tuple[str, ...] = ()
    blocks_start: bool = False
    """A component cannot start, although this does not belong to yrnode."""
    removal: Callable[[], str] = field(default=lambda: "yrnode never removes it", compare=False)
    """Returns why it was not removed. It checks everything again: it may be in use since it was listed."""

    def remove(self) -> str:
        """Remove the leftover. Return why that has failed, or an empty string."""
        try:
            return self.removal()
        except OSError as e:
            return f"{e.filename}: {e.strerror}"

    @property
    def needs_attention(self) -> bool:
        """Whether it should be removed, by `yrnode clean` or by hand."""
        return self.status in (LeftoverStatus.REMOVABLE, LeftoverStatus.UNKNOWN) or self.blocks_start

    def to_dict(self) -> LeftoverJson:
        """Return the fields that a reader of the JSON output needs."""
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

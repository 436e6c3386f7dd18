"""What yrnode's plug-ins add to a rank, so that it gives no wrong response."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Protection(Enum):
    OWN_KEYS = "cache keys that identify its model"
    FAILED_LOADS = "the handling of failed cache loads"
    FAILED_TRANSFERS = "the check of KV transfers"


@dataclass(frozen=True)
class MissingProtections:
    """The protections that a running rank needs and lacks. `is_adopted`: an earlier daemon has started it."""

    protections: tuple[Protection, ...]
    is_adopted: bool

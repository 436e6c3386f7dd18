"""What the cluster file enables for a rank, and can fail while the rank still answers."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum

READ_PERIOD_S = 2.0
"""How often the daemon reads the log of a rank that has an unproven feature."""


class Feature(Enum):
    CACHE = "external cache"
    TRANSFER = "KV transfer"
    EVENTS = "publisher of KV events"
    STANDBY = "standby"


@dataclass(frozen=True)
class FeatureError:
    """An error for a feature, quoted from the log."""

    text: str
    refutes_hits: bool = False
    """A load has failed. vLLM counts a hit before it loads the blocks."""
    is_expected_once: bool = False


@dataclass(frozen=True)
class FeatureEvidence:
    """What one instance has shown of a feature. Times are monotonic seconds."""

    feature: Feature
    works: bool = False
    hits: float = 0.0
    refuted_hits: float = 0.0
    refuted_at: float = -math.inf
    error: str = ""
    error_count: int = 0
    """How many readings of the log had errors, from `first_at` to `last_at`."""
    first_at: float = 0.0
    last_at: float = 0.0
    is_lasting: bool = False
    """The errors began with the start, or have been repeated."""

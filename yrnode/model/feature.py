"""What the cluster file enables for a rank, and can fail while the rank still answers."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from yrnode.model.message import Message

READ_PERIOD_S = 2.0
"""How often the daemon reads the log and the circuit breaker of a rank."""


class Feature(Enum):
    CACHE = Message("external cache", "外部缓存")
    TRANSFER = Message("KV transfer", " KV 传输")
    EVENTS = Message("publisher of KV events", " KV 事件发布")
    STANDBY = Message("standby", "待命进程")


@dataclass(frozen=True)
class FeatureError:
    """An error for a feature, quoted from the log or the circuit breaker."""

    text: str
    refutes_hits: bool = False
    """A load has failed. vLLM counts a hit before it loads the blocks."""
    is_expected_once: bool = False
    is_expected_when_full: bool = False
    """Blocks were evicted after their lookup, or there was no room for new ones."""


@dataclass(frozen=True)
class FeatureEvidence:
    """What one instance has shown of a feature. Times are monotonic seconds."""

    feature: Feature
    works: bool = False
    """It has been seen to work, and has not failed repeatedly since."""
    hits: float = 0.0
    judged_hits: float = 0.0
    """The hits that have already counted as a proof, or that an error has refuted."""
    refuted_at: float = -math.inf
    error: str = ""
    error_count: int = 0
    """How many reads of the log had errors, from `first_at` to `last_at`."""
    first_at: float = 0.0
    last_at: float = 0.0
    is_lasting: bool = False
    """The errors began with the start, or have been repeated."""
    failed_operations: Mapping[str, int] = field(default_factory=dict)
    """By operation of the circuit breaker: the reports with failures since its last success."""
    stalled_at: float = -math.inf
    """When a canary or the requests of clients last went unanswered, whatever the cause."""

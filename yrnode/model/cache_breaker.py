"""What the circuit breaker in a rank reports about the rank's use of the external cache."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

OPERATIONS = ("lookup", "load", "save")


@dataclass(frozen=True)
class CallCounts:
    """The calls of one operation since the rank's start, summed over its processes on this node."""

    succeeded: int = 0
    failed: int = 0
    """Ended with an error or a timeout."""
    missed: int = 0
    """Found a block evicted, or no room for one. A healthy cache that is full has these too."""
    skipped: int = 0
    """The calls that were not made, because the breaker was open or the step was computed on a failed load."""


@dataclass(frozen=True)
class BreakerReport:
    calls: Mapping[str, CallCounts] = field(default_factory=dict)
    """The counts for each of `OPERATIONS`."""
    is_open: bool = False
    """Whether the rank now serves without the cache."""
    openings: int = 0
    last_error: str = ""
    """The error of the latest failed call or probe, or why the breaker stays open until a restart. It is not
    redacted."""
    defect: str = ""
    """Why the plug-in, although vLLM has loaded it, cannot protect this rank."""

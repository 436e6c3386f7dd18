"""What a rank and its daemon exchange about requests that do not move, through files in the rank's run directory."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

NAME_HEADER = "x-yrnode-request"
"""From a relay that will repeat the request if it is stuck: its fingerprint, a space, and its ID."""
LIMITS_FILE = "stall-limits.json"
"""From the daemon: the seconds after which a request is stuck, by the name of its `Obstacle`."""
REPORT_PREFIX = "stalled-requests."
"""From each API server, followed by its PID: the monotonic time of the report, and its `StalledRequest`s."""


class Obstacle(Enum):
    """Why a request does not move, although it is not queued. The values appear in the status."""

    FORGOTTEN = "unknown to the scheduler"
    SKIPPED = "admitted, but not computed"
    LOST_TRANSFER = "waiting for KV blocks that prefill no longer holds"
    TRANSFER = "waiting for the KV transfer from prefill"
    LOAD = "waiting for a load from the external cache"
    GRAMMAR = "waiting for the compilation of a grammar"

    @property
    def may_be_work(self) -> bool:
        """Whether another thread may be working for the request, which the scheduler cannot see."""
        return self in (Obstacle.TRANSFER, Obstacle.LOAD, Obstacle.GRAMMAR)


class StalledRequest(NamedTuple):
    fingerprint: str
    """The hash of its body, which its repetitions and copies share."""
    request_id: str
    """Its name in the relay's log."""
    obstacle: Obstacle
    stalled_s: float

"""The files in a rank's run directory through which its daemon sets stall limits and reads the stalled requests."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

NAME_HEADER = "x-yrnode-request"
"""The header in which a relay names a request that it repeats if stuck: its fingerprint, a space, and its ID."""
LIMITS_FILE = "stall-limits.json"
"""The file in which the daemon gives the seconds after which a request is stuck, for each `Obstacle` by name."""
REPORT_PREFIX = "stalled-requests."
"""The name of an API server's report file, before its PID.

The file has the monotonic time of the report, and its `StalledRequest`s.
"""


class Obstacle(Enum):
    """Why a request makes no progress, although it is not queued. The values appear in the status."""

    FORGOTTEN = "unknown to the scheduler"
    SKIPPED = "admitted, but not computed"
    LOST_TRANSFER = "waiting for KV blocks that prefill no longer holds"
    TRANSFER = "waiting for the KV transfer from prefill"
    LOAD = "waiting for a load from the external cache"
    GRAMMAR = "waiting for the compilation of a grammar"

    @property
    def may_be_work(self) -> bool:
        """Whether this is a wait for background work, whose progress the scheduler cannot see."""
        return self in (Obstacle.TRANSFER, Obstacle.LOAD, Obstacle.GRAMMAR)


class StalledRequest(NamedTuple):
    fingerprint: str
    """The hash of the request's body, which its retries and copies share."""
    request_id: str
    """The request's ID in the relay's log."""
    obstacle: Obstacle
    stalled_s: float

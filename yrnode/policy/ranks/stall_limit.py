"""How long an engine that uses CPU may make no progress: a long prompt or a compilation looks just like a hang.

The limit is twice the longest stall so far. Example with a `stall_timeout` of 180 s: a prompt needs 220 s in one
step. The group restarts after 180 s, and its record keeps that time. Now the limit is 360 s on all nodes, so the
client's next attempt is answered.
"""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupRecord

STALL_PERIODS = 5
"""Periods of the progress check without progress that count as a stall."""
FULL_CACHE = 0.8
"""From this usage on, a KV cache may have no room for the next prompt."""
MAX_FACTOR = 4
"""Times `stall_timeout`. A hung device may use CPU for ever, and nothing is served until the limit is reached."""


def compute_limit(stall_timeout_s: float, longest_stall_s: float) -> float:
    return min(max(stall_timeout_s, 2 * longest_stall_s), MAX_FACTOR * stall_timeout_s)


def update_longest_stall(record: GroupRecord, cause: Cause) -> float:
    """Return `longest_stall_s` for the group's next record. An operator's restart or stop resets it."""
    return 0.0 if cause.reason is Reason.OPERATOR else max(record.longest_stall_s, cause.stalled_s)

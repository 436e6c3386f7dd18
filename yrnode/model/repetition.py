"""What several incidents have in common. It is only shown: no start or stop depends on it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from yrnode.model.cause import Cause


class PatternKind(str, Enum):
    """What repeated incidents may have in common, in the order in which it determines the advice."""

    NEIGHBOUR = "neighbour"  # each came shortly after the same kind of event
    TIME_OF_DAY = "time-of-day"
    DEVICE = "device"
    EXHAUSTION = "exhaustion"  # the same lack of memory, files or threads
    UPTIME = "uptime"
    EXCEPTION = "exception"  # the same exception of a rank that had started well
    RANK = "rank"
    NODE = "node"
    FAULT = "fault"  # the same exit, hang or failed start


class NeighbourKind(str, Enum):
    RESTART = "restart"
    ETCD_OUTAGE = "etcd-outage"
    MOUNT_OUTAGE = "mount-outage"
    NODE_OUTAGE = "node-outage"
    NODE_CHECK = "node-check"
    RESOURCE_WARNING = "resource-warning"
    CLOCK_CHANGE = "clock-change"
    OPERATOR_COMMAND = "operator-command"


@dataclass(frozen=True)
class Pattern:
    """One thing that `count` of the compared incidents share. `value`: the exception, rank, time and so on."""

    kind: PatternKind
    value: str
    count: int
    neighbour: NeighbourKind | None = None


@dataclass(frozen=True)
class Repetition:
    """An incident and the earlier ones that it was compared with, oldest first. Times are wall seconds.

    `target`: the group or component that it has interrupted. `cause`: its first culprit.
    """

    target: str
    cause: Cause
    incidents: tuple[str, ...]
    first_at: float
    last_at: float
    patterns: tuple[Pattern, ...]

"""What happened in the week. All times are wall seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


class Outcome(str, Enum):
    ANSWERED = "answered"
    FAILED = "failed"  # no status 200
    CUT = "cut"  # status 200, but an incomplete answer


@dataclass(frozen=True)
class Request:
    sent_at: float
    ended_at: float
    outcome: Outcome
    error: str = ""
    pause_s: float = 0.0
    """The longest one between two events of a stream."""
    port: int = 0
    """The client's port, which identifies the connection. 0 if it has got none."""

    @property
    def is_lost(self) -> bool:
        return self.outcome is not Outcome.ANSWERED


@dataclass(frozen=True)
class Headline:
    """A state of the service, as a node has shown it or a message has reported it. `action`: what the operator is
    asked to do."""

    at: float
    state: str
    action: str = ""


@dataclass
class Step:
    """One piece of planned work, or one fault.

    `fault_at`: None for planned work. `excused_s`: requests that are in flight at the fault, or are sent within this
    time after it, may be lost. `away`: the nodes whose headline does not count, because they were off or cut off.
    `problems`: other targets that it has missed. `notes`: its figures.
    """

    name: str
    began_at: float
    ended_at: float = 0.0
    fault_at: float | None = None
    excused_s: float = 0.0
    away: tuple[str, ...] = ()
    has_partition: bool = False
    has_rollout: bool = False
    dead_ports: tuple[int, ...] = ()
    """The client's connections to the relay that this step has killed or powered off."""
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


@dataclass
class Week:
    """`availability`: by node, the percentage of `yrnode availability`. `messages`: by kind of service.
    `violations`: the requests that a service would reject."""

    steps: list[Step] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    headlines: list[Headline] = field(default_factory=list)
    messages: dict[str, list[Headline]] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    availability: dict[str, float] = field(default_factory=dict)

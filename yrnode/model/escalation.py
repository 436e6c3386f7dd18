"""The escalation for requests that fail although no rank reports a fault (`policy/routing/escalation.py`)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from yrnode.model.cause import Cause
from yrnode.model.formats import OpenEnum
from yrnode.model.limits import Count, Name, Text, WallTime


class EscalationLevel(OpenEnum):
    """What is restarted, in the order of the cost."""

    ROUTER = "router"
    DECODE = "decode"
    GROUPS = "groups"  # prefill and decode together, or all replicas
    CACHE = "cache"


@dataclass(frozen=True)
class EscalationStep:
    """One restart, and what it ends: the `generations` of groups, or the `instance` of the router.

    No later generation or instance matches, so each restarts once, however often the step is read.
    """

    remedy: EscalationLevel
    """The level. The field keeps its stored name."""
    cause: Cause
    generations: Mapping[Name, Count] = field(default_factory=dict)
    instance: Name = ""


@dataclass(frozen=True)
class Escalation:
    """What the router's node saves.

    `passed_with`: the revision of the router and of each group when its test was last answered. `began_at`:
    the last time that a first step was taken. `helped`: the level that has last ended a failure.

    Of the present failure: `failing_since`, 0 without one; `detail`, what the test has shown; `steps`, oldest first;
    `is_exhausted`, if no level is left.
    """

    passed_with: Mapping[Name, Name] = field(default_factory=dict)
    began_at: WallTime = 0.0
    helped: EscalationLevel | None = None
    failing_since: WallTime = 0.0
    detail: Text = ""
    steps: tuple[EscalationStep, ...] = ()
    is_exhausted: bool = False

    @property
    def tried(self) -> tuple[EscalationLevel, ...]:
        return tuple(step.remedy for step in self.steps)


@dataclass(frozen=True)
class EscalationReport:
    """What a node publishes. `answering_groups`: its ranks of these groups have just answered a client. `step`: the
    latest one, from the router's node."""

    answering_groups: tuple[Name, ...] = ()
    step: EscalationStep | None = None


@dataclass(frozen=True)
class RequestRoute:
    """The groups that a request through the router can reach now.

    `answering`: those of them that give the answer, which is all but prefill and encoders. `generation`:
    changes with each restart of one of them, which makes earlier tests outdated.
    """

    groups: tuple[str, ...]
    answering: tuple[str, ...]
    generation: int
    clients_succeed: bool = field(default=False, compare=False)
    is_overloaded: bool = field(default=False, compare=False)
    """The ranks have no room for the relay's requests, and none of them has a fault."""
    is_relay_busy: bool = field(default=False, compare=False)
    """A test passes a relay that has too little CPU time for its load."""

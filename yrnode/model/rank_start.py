"""One start of a rank, and how long each of its phases took. Only shown, nothing depends on it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from annotated_types import Ge, Lt

from yrnode.model.formats import OpenEnum
from yrnode.model.limits import END, Count, Name, WallTime

Seconds = Annotated[float, Ge(0), Lt(END)]


class StartPhase(OpenEnum):
    """The phases of a rank's start, in their order. A start that compiles nothing has no compilation."""

    IMPORTS = "imports"
    WEIGHTS = "weights"
    COMPILATION = "compilation"
    WARM_UP = "warm-up"
    FIRST_ANSWER = "first-answer"


class StartOutcome(OpenEnum):
    STARTING = "starting"
    READY = "ready"
    ABORTED = "aborted"


@dataclass(frozen=True)
class StartMarker:
    """A sign that a rank is in this phase, such as a line of its log. `percent`: of the weights."""

    phase: StartPhase
    percent: Count | None = None


@dataclass(frozen=True)
class RankStart:
    """The progress and the outcome of one start of a rank.

    `incident`: that of its group, if any. `position`: where it is, or where it ended. `phases`: their durations,
    which add up to `duration_s`; empty if they are not known.
    """

    instance: Name
    generation: Count = 0
    began_at: WallTime = 0.0
    command_digest: Name = ""
    incident: Name = ""
    outcome: StartOutcome = StartOutcome.STARTING
    duration_s: Seconds = 0.0
    position: StartMarker = StartMarker(StartPhase.IMPORTS)
    phases: dict[StartPhase, Seconds] = field(default_factory=lambda: {StartPhase.IMPORTS: 0.0}, hash=False)

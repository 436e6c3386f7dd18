"""The starts of this node's ranks."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc
from yrnode.model.rank_start import StartOutcome, StartPhase


class StartPositionJson(TypedDict):
    phase: Annotated[str, Doc("the phase of the start", StartPhase)]
    percent: Annotated[int | None, Doc("how much of the weights is loaded")]


class StartJson(TypedDict):
    rank: Annotated[str, Doc("the name of the rank")]
    generation: Annotated[int, Doc("the generation of its group")]
    incident: Annotated[str | None, Doc("the incident that caused this start")]
    began_at: Annotated[str, Doc("when it began")]
    outcome: Annotated[str, Doc("how it ended", StartOutcome)]
    position: Annotated[StartPositionJson, Doc("where it is, or where it ended")]
    duration_s: Annotated[float, Doc("its length, so far")]
    phases: Annotated[dict[str, float], Doc("seconds by phase; empty if they are not known")]
    slowest_phase: Annotated[str | None, Doc("the phase that took longest", StartPhase)]


class TypicalStartJson(TypedDict):
    count: Annotated[int, Doc("the number of comparable starts")]
    duration_s: Annotated[float, Doc("their median length")]
    phases: Annotated[dict[str, float], Doc("median seconds by phase")]


class RankStartsJson(TypedDict):
    group: Annotated[str | None, Doc("the group of the rank")]
    starts: Annotated[list[StartJson], Doc("its starts, newest first")]
    typical: Annotated[TypicalStartJson | None, Doc("the times of the starts before the newest")]

"""The starts of this node's ranks."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc
from yrnode.model.rank_start import StartOutcome, StartPhase


class StartPositionJson(TypedDict):
    phase: Annotated[str, Doc("the phase of the start", StartPhase)]
    percent: Annotated[int | None, Doc("the percentage of the weights that is loaded")]


class StartJson(TypedDict):
    rank: Annotated[str, Doc("the name of the rank")]
    generation: Annotated[int, Doc("the generation of the rank's group")]
    incident: Annotated[str | None, Doc("the incident that caused this start")]
    began_at: Annotated[str, Doc("when the start began")]
    outcome: Annotated[str, Doc("the result of the start", StartOutcome)]
    position: Annotated[StartPositionJson, Doc("the current phase, or the phase in which the start ended")]
    duration_s: Annotated[float, Doc("the duration so far")]
    phases: Annotated[dict[str, float], Doc("the duration of each phase in seconds; empty if unknown")]
    slowest_phase: Annotated[str | None, Doc("the phase that took longest", StartPhase)]


class TypicalStartJson(TypedDict):
    count: Annotated[int, Doc("the number of comparable starts")]
    duration_s: Annotated[float, Doc("the median startup time")]
    phases: Annotated[dict[str, float], Doc("the median duration of each phase in seconds")]


class RankStartsJson(TypedDict):
    group: Annotated[str | None, Doc("the group of the rank")]
    starts: Annotated[list[StartJson], Doc("the rank's starts, newest first")]
    typical: Annotated[TypicalStartJson | None, Doc("typical startup times, excluding the newest start")]

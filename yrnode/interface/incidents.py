"""Incidents and problems."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.cards import CardJson
from yrnode.interface.doc import Doc
from yrnode.interface.starts import StartJson
from yrnode.model.event import Event
from yrnode.model.incident import Certainty
from yrnode.model.repetition import NeighbourKind, PatternKind


class AdviceJson(TypedDict):
    kind: Annotated[str, Doc("the reason that the advice is for")]
    action_needed: Annotated[bool, Doc("an operator has to act")]
    text: Annotated[str, Doc("what to do")]
    commands: Annotated[list[str], Doc("commands that help on this node now")]
    remote_commands: Annotated[dict[str, list[str]], Doc("by other node, commands that help only there")]
    runbook: Annotated[str, Doc("the section of the runbook")]
    values: Annotated[dict[str, str], Doc("the names and numbers in the text, for translations")]


class CulpritJson(TypedDict):
    kind: Annotated[str, Doc("the reason, as in events")]
    node: Annotated[str, Doc("the node where it happened")]
    component: Annotated[str, Doc("the component to which it happened")]
    message: Annotated[str, Doc("what happened")]
    detail: Annotated[str, Doc("what was seen, such as the last line of a log")]
    exit_code: Annotated[int | None, Doc("the exit code of the process")]
    signal: Annotated[int | None, Doc("the signal that killed the process")]
    error: Annotated[str, Doc("the name of the error in the output of a rank; `other` for an unknown one")]


class FailedAttemptJson(CulpritJson):
    text: Annotated[str, Doc("the whole in one line")]


class ObstacleJson(FailedAttemptJson):
    since: Annotated[str, Doc("when it began")]


class ProblemJson(ObstacleJson):
    advice: Annotated[AdviceJson, Doc("what to do")]


class PatternJson(TypedDict):
    kind: Annotated[str, Doc("what the incidents share", PatternKind)]
    neighbour: Annotated[str | None, Doc("the kind of the event before them", NeighbourKind)]
    value: Annotated[str, Doc("the exception, rank, device, node or time, or the subject of that event")]
    count: Annotated[int, Doc("how many of the incidents share it")]
    text: Annotated[str, Doc("the whole in one line")]


class RepetitionJson(TypedDict):
    target: Annotated[str, Doc("the group or component that the last incident has interrupted")]
    incidents: Annotated[list[str], Doc("the incidents that were compared, oldest first")]
    first_at: Annotated[str, Doc("when the first one began")]
    last_at: Annotated[str, Doc("when the last one began")]
    patterns: Annotated[list[PatternJson], Doc("what they share; the advice is for the first")]
    advice: Annotated[AdviceJson, Doc("how to prevent the next one")]


class IncidentFactsJson(TypedDict):
    name: Annotated[str, Doc("`GROUP/GENERATION`, or `NODE/NUMBER` for a single component")]
    kind: Annotated[str, Doc("the reason of the first root cause")]
    cause: Annotated[str, Doc("the root causes in one line")]
    culprits: Annotated[list[CulpritJson], Doc("the faults that caused it")]
    certainty: Annotated[str, Doc("how certain the root causes are", Certainty)]
    affected: Annotated[list[str], Doc("groups, and single components as `NAME on NODE`")]
    duration_s: Annotated[float, Doc("its length, so far")]
    requests_in_flight: Annotated[
        int | None, Doc("requests in flight on the failed components, as last read; null if unknown")
    ]
    deadly_request: Annotated[str | None, Doc("the ID and the client of the request that caused it, if known")]
    includes: Annotated[list[str], Doc("the incidents that have become parts of this one")]
    phases: Annotated[dict[str, float], Doc("seconds from its beginning to each step of the recovery")]
    state: Annotated[str, Doc("unknown if this node did not see its end", ("open", "closed", "unknown"))]
    began_at: Annotated[str, Doc("when it began")]
    repetition: Annotated[RepetitionJson | None, Doc("what it has in common with previous incidents")]


class OpenIncidentJson(IncidentFactsJson):
    obstacle: Annotated[ObstacleJson | None, Doc("the problem that prevents the recovery")]
    last_attempt: Annotated[FailedAttemptJson | None, Doc("why a start has failed since it began")]
    remaining_s: Annotated[float | None, Doc("the expected time until it is over")]
    estimate_outdated: Annotated[bool, Doc("that time was measured with other settings")]
    advice: Annotated[AdviceJson, Doc("what to do")]


_Starts = Annotated[list[StartJson], Doc("the starts of this node's ranks in it; the last to end is first")]


class PastIncidentJson(IncidentFactsJson):
    starts: _Starts


class CurrentIncidentJson(OpenIncidentJson):
    starts: _Starts


_Timeline = Annotated[list[Event], Doc("its events on this node")]


class PastTimelineJson(PastIncidentJson):
    timeline: _Timeline


class CurrentTimelineJson(CurrentIncidentJson):
    timeline: _Timeline


_Card = Annotated[dict[str, CardJson], Doc("by language, its entry in the history of the web page")]


class PastEntryJson(PastIncidentJson):
    card: _Card


class CurrentEntryJson(CurrentIncidentJson):
    card: _Card

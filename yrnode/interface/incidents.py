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
    kind: Annotated[str, Doc("the reason code that the advice applies to")]
    action_needed: Annotated[bool, Doc("an operator has to act")]
    text: Annotated[str, Doc("the recommended action")]
    commands: Annotated[list[str], Doc("suggested commands to run on this node")]
    remote_commands: Annotated[dict[str, list[str]], Doc("suggested commands to run on other nodes, keyed by node")]
    runbook: Annotated[str, Doc("the section of the runbook")]
    values: Annotated[dict[str, str], Doc("the values of the placeholders in the text, for translations")]


class CulpritJson(TypedDict):
    kind: Annotated[str, Doc("the reason, as in events")]
    node: Annotated[str, Doc("the node where the fault occurred")]
    component: Annotated[str, Doc("the affected component")]
    message: Annotated[str, Doc("a description of the fault")]
    detail: Annotated[str, Doc("diagnostic details, such as the last log line")]
    variant: Annotated[str, Doc("a special case of the reason that has its own advice, or empty")]
    exit_code: Annotated[int | None, Doc("the exit code of the process")]
    signal: Annotated[int | None, Doc("the signal that killed the process")]
    error: Annotated[str, Doc("the name of the error in the output of a rank; `other` for an unknown one")]


class FailedAttemptJson(CulpritJson):
    text: Annotated[str, Doc("a one-line summary")]


class ObstacleJson(FailedAttemptJson):
    since: Annotated[str, Doc("when the problem began")]


class ProblemJson(ObstacleJson):
    advice: Annotated[AdviceJson, Doc("the recommended action")]


class PatternJson(TypedDict):
    kind: Annotated[str, Doc("the kind of pattern that the incidents have in common", PatternKind)]
    neighbour: Annotated[str | None, Doc("the kind of event that preceded the incidents", NeighbourKind)]
    value: Annotated[str, Doc("the common exception, rank, device, node or time, or the preceding event's subject")]
    count: Annotated[int, Doc("the number of incidents that match the pattern")]
    text: Annotated[str, Doc("a one-line summary")]


class RepetitionJson(TypedDict):
    target: Annotated[str, Doc("the group or component that the last incident has interrupted")]
    incidents: Annotated[list[str], Doc("the incidents that were compared, oldest first")]
    first_at: Annotated[str, Doc("when the first incident began")]
    last_at: Annotated[str, Doc("when the last incident began")]
    patterns: Annotated[
        list[PatternJson], Doc("the patterns that the incidents have in common; `advice` is for the first pattern")
    ]
    advice: Annotated[AdviceJson, Doc("how to prevent a recurrence")]


class IncidentFactsJson(TypedDict):
    name: Annotated[str, Doc("`GROUP/GENERATION`, or `NODE/NUMBER` for a single component")]
    kind: Annotated[str, Doc("the reason of the first root cause")]
    cause: Annotated[str, Doc("the root causes in one line")]
    culprits: Annotated[list[CulpritJson], Doc("the root causes")]
    certainty: Annotated[str, Doc("how certain the root causes are", Certainty)]
    affected: Annotated[list[str], Doc("groups, and single components as `NAME on NODE`")]
    duration_s: Annotated[float, Doc("the duration so far")]
    requests_in_flight: Annotated[
        int | None, Doc("requests in flight on the failed components, as last read; null if unknown")
    ]
    deadly_request: Annotated[
        str | None, Doc("the ID and client of the poison request that caused the incident, if known")
    ]
    includes: Annotated[list[str], Doc("the incidents that were merged into this one")]
    phases: Annotated[dict[str, float], Doc("seconds from the start of the incident to each recovery phase")]
    state: Annotated[
        str,
        Doc("the incident's state; `unknown` if this node did not observe its end", ("open", "closed", "unknown")),
    ]
    began_at: Annotated[str, Doc("when the incident began")]
    repetition: Annotated[RepetitionJson | None, Doc("patterns in common with previous incidents")]


class OpenIncidentJson(IncidentFactsJson):
    obstacle: Annotated[ObstacleJson | None, Doc("the problem that prevents the recovery")]
    last_attempt: Annotated[FailedAttemptJson | None, Doc("why a start has failed during the incident")]
    remaining_s: Annotated[float | None, Doc("the estimated time until recovery")]
    estimate_outdated: Annotated[bool, Doc("the estimate is based on starts with different settings")]
    advice: Annotated[AdviceJson, Doc("the recommended action")]


_Starts = Annotated[list[StartJson], Doc("this node's rank starts during the incident, the last to end first")]


class PastIncidentJson(IncidentFactsJson):
    starts: _Starts


class CurrentIncidentJson(OpenIncidentJson):
    starts: _Starts


_Timeline = Annotated[list[Event], Doc("the incident's events on this node")]


class PastTimelineJson(PastIncidentJson):
    timeline: _Timeline


class CurrentTimelineJson(CurrentIncidentJson):
    timeline: _Timeline


_Card = Annotated[dict[str, CardJson], Doc("the incident's card in the web page's history, keyed by language")]


class PastEntryJson(PastIncidentJson):
    card: _Card


class CurrentEntryJson(CurrentIncidentJson):
    card: _Card

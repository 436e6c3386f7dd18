"""The availability of the cluster, and its single points of failure."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.explain.status.single_points import Risk, RiskEffect
from yrnode.interface.doc import Doc
from yrnode.interface.traffic import Relays
from yrnode.model.availability import ServingLevel


class IntervalCauseJson(TypedDict):
    kind: Annotated[str, Doc("the reason, as in events, or the condition of a group or the router")]
    text: Annotated[str, Doc("a one-line summary")]
    affected: Annotated[list[str], Doc("the groups and routers that did not serve")]
    node: Annotated[str, Doc("the node of the root cause")]
    component: Annotated[str, Doc("the component that was the root cause")]
    incident: Annotated[str | None, Doc("the name of the incident")]
    requests_in_flight: Annotated[
        int | None, Doc("requests in flight on the failed components, as last read; null if unknown")
    ]


class IntervalJson(TypedDict):
    since: Annotated[str, Doc("when the interval began; for a fault, when the component last responded")]
    until: Annotated[str, Doc("when the interval ended, or the end of the window")]
    duration_s: Annotated[float, Doc("the length of the interval")]
    state: Annotated[str, Doc("the service level during the interval", ServingLevel)]
    planned: Annotated[bool, Doc("true if an operator caused the interval")]
    cause: Annotated[
        IntervalCauseJson | None, Doc("the cause of the disruption; null while the cluster served normally")
    ]


class DisturbedTimeJson(TypedDict):
    planned_s: Annotated[float, Doc("seconds caused by planned operations")]
    unplanned_s: Annotated[float, Doc("seconds caused by faults")]


class AvailabilityJson(TypedDict):
    cluster: Annotated[str, Doc("the name of the cluster")]
    since: Annotated[str, Doc("the start of the window, or of the recorded history if that is later")]
    until: Annotated[str, Doc("the end of the window")]
    percent: Annotated[
        float | None, Doc("availability: the percentage of the recorded time in which requests were served")
    ]
    percent_without_planned: Annotated[float | None, Doc("availability, excluding planned outages")]
    requests_in_flight: Annotated[
        int, Doc("requests in flight on failed components, summed over the incidents listed as causes")
    ]
    incidents_without_count: Annotated[int, Doc("the number of incidents that `requests_in_flight` does not include")]
    relays: Relays
    serving_s: Annotated[float, Doc("the time at full capacity")]
    reduced: Annotated[DisturbedTimeJson, Doc("the time at reduced capacity")]
    not_serving: Annotated[DisturbedTimeJson, Doc("the downtime")]
    unknown_s: Annotated[float, Doc("the time for which no node has data")]
    intervals: Annotated[list[IntervalJson], Doc("the intervals that make up the window, oldest first")]
    may_be_incomplete: Annotated[bool, Doc("etcd is unavailable, so other nodes may have recorded more")]


class SinglePointJson(TypedDict):
    kind: Annotated[str, Doc("the kind of single point of failure", Risk)]
    nodes: Annotated[list[str], Doc("the nodes concerned; losing any one of them causes `effect`")]
    effect: Annotated[str, Doc("the impact of losing such a node", RiskEffect)]
    text: Annotated[str, Doc("a one-line summary")]
    cure: Annotated[str, Doc("how to remove this single point of failure")]
    can_fail_over: Annotated[bool, Doc("false if the router could not use a second group, so only spares help")]
    values: Annotated[dict[str, str], Doc("the values of the placeholders in the texts, for translations")]

"""The availability of the cluster, and its single points of failure."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.explain.availability.single_points import Risk, RiskEffect
from yrnode.interface.doc import Doc
from yrnode.interface.traffic import Relays
from yrnode.model.availability import ServingLevel


class IntervalCauseJson(TypedDict):
    kind: Annotated[str, Doc("the reason, as in events, or the condition of a group or the router")]
    text: Annotated[str, Doc("the whole in one line")]
    affected: Annotated[list[str], Doc("the groups and routers that did not serve")]
    node: Annotated[str, Doc("the node of the root cause")]
    component: Annotated[str, Doc("the component that was the root cause")]
    incident: Annotated[str | None, Doc("the name of the incident")]
    requests_in_flight: Annotated[
        int | None, Doc("requests in flight on the failed components, as last read; null if unknown")
    ]


class IntervalJson(TypedDict):
    since: Annotated[str, Doc("when it began; for a fault, at the last sign of life")]
    until: Annotated[str, Doc("when it ended, or the end of the window")]
    duration_s: Annotated[float, Doc("its length")]
    state: Annotated[str, Doc("what requests experienced", ServingLevel)]
    planned: Annotated[bool, Doc("an operator has caused it")]
    cause: Annotated[IntervalCauseJson | None, Doc("null while the cluster served")]


class DisturbedTimeJson(TypedDict):
    planned_s: Annotated[float, Doc("the time that operators have caused")]
    unplanned_s: Annotated[float, Doc("the time that faults have caused")]


class AvailabilityJson(TypedDict):
    cluster: Annotated[str, Doc("the name of the cluster")]
    since: Annotated[str, Doc("the beginning of the window, but not before that of the history")]
    until: Annotated[str, Doc("the end of the window")]
    percent: Annotated[float | None, Doc("the percentage of the known time in which requests were served")]
    percent_without_planned: Annotated[float | None, Doc("the percentage without the planned outages")]
    requests_in_flight: Annotated[
        int, Doc("requests in flight on failed components, summed over the incidents listed as causes")
    ]
    incidents_without_count: Annotated[int, Doc("how many incidents are missing from that sum")]
    relays: Relays
    serving_s: Annotated[float, Doc("the time at full strength")]
    reduced: Annotated[DisturbedTimeJson, Doc("requests were served, but a part was missing")]
    not_serving: Annotated[DisturbedTimeJson, Doc("requests were not served")]
    unknown_s: Annotated[float, Doc("the time about which no node has a record")]
    intervals: Annotated[list[IntervalJson], Doc("the whole window, oldest first")]
    may_be_incomplete: Annotated[bool, Doc("etcd is unavailable, so other nodes may have recorded more")]


class SinglePointJson(TypedDict):
    kind: Annotated[str, Doc("what exists only once", Risk)]
    nodes: Annotated[list[str], Doc("the loss of any one of these nodes has the effect")]
    effect: Annotated[str, Doc("what that loss causes", RiskEffect)]
    text: Annotated[str, Doc("the whole in one line")]
    cure: Annotated[str, Doc("how to remove it")]
    can_fail_over: Annotated[bool, Doc("false if the router could not use a second group, so only spares help")]
    values: Annotated[dict[str, str], Doc("the names in the texts, for translations")]

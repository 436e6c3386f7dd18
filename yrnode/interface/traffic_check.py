"""The evidence that a rollout reads after each step, and its result."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class NewErrorJson(TypedDict):
    error: Annotated[str, Doc("the status and a description of the error")]
    completed_by: Annotated[str, Doc("a replica that has completed such a request")]
    requests: Annotated[list[str], Doc("a value for each of the latest requests; equal requests have equal values")]


class ResponseChangeJson(TypedDict):
    text: Annotated[str, Doc("what the group does, with the figures")]
    is_clear: Annotated[bool, Doc("chance cannot explain the difference")]
    is_slowness: Annotated[bool, Doc("the group is slower, which may end when it has warmed up")]


class TrafficEvidenceJson(TypedDict):
    requests: Annotated[int, Doc("the number of requests that the group has got since the daemon's start")]
    quiet_s: Annotated[float | None, Doc("the time since the last request for the group or its replicas")]
    has_baseline: Annotated[bool, Doc("there is another replica or an earlier time to compare with")]
    errors: Annotated[list[NewErrorJson], Doc("errors for requests that another replica has completed")]
    changes: Annotated[list[ResponseChangeJson], Doc("other differences of the responses")]
    exceeded_limits: Annotated[list[str], Doc("the lowered flags because of which the group rejects requests")]
    pending_requests: Annotated[int, Doc("the number of its failed requests that another replica still computes")]


class RelayEvidenceJson(TypedDict):
    node: Annotated[str, Doc("the relay's node")]
    groups: Annotated[dict[str, TrafficEvidenceJson], Doc("the evidence, keyed by updated group")]
    problem: Annotated[str, Doc("why this relay has no evidence")]
    is_transient: Annotated[bool, Doc("the next request may not have the problem")]


class TrafficResultJson(TypedDict):
    group: Annotated[str, Doc("the updated group")]
    requests: Annotated[int, Doc("the number of its requests that were compared")]
    summary: Annotated[str, Doc("what it was compared with, or why nothing was compared")]
    warnings: Annotated[list[str], Doc("the differences that have not caused a rollback")]

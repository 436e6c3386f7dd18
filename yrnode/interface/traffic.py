"""The requests of clients, and where Prometheus finds their metrics."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class TrafficFiguresJson(TypedDict):
    requests_per_s: Annotated[float | None, Doc("completed requests. Each figure is null if it is not known")]
    tokens_per_s: Annotated[float | None, Doc("output tokens")]
    errors_per_s: Annotated[float | None, Doc("requests that have failed at a rank")]
    running: Annotated[int | None, Doc("requests that the engines compute")]
    waiting: Annotated[int | None, Doc("the other requests that the ranks have")]
    first_token_s: Annotated[float | None, Doc("the median time to first token (TTFT)")]
    per_token_s: Annotated[
        float | None, Doc("the mean time between two tokens, or two steps of speculative decoding")
    ]
    kv_cache_usage: Annotated[float | None, Doc("usage of the fullest KV cache, from 0 to 1")]


class EndpointJson(TypedDict):
    url: Annotated[str, Doc("the base URL for an OpenAI client")]
    models: Annotated[list[str], Doc("the model names that it accepts")]


class RelayCountsJson(TypedDict):
    answered: Annotated[int, Doc("requests with a complete response, which may be a rejection by vLLM")]
    delayed: Annotated[int, Doc("completed requests that waited or were retried before their response began")]
    resumed: Annotated[int, Doc("completed streams that were resumed after an interruption")]
    refused: Annotated[int, Doc("rejected because of a limit, or as poison requests")]
    lost: Annotated[int, Doc("streams that could not continue, and requests that only got errors")]
    waiting: Annotated[int, Doc("those that wait now")]


Relays = Annotated[
    dict[str, RelayCountsJson], Doc("by node that was reached: the counts since the start of its relay")
]


ErrorResponses = Annotated[
    float | None,
    Doc("the errors that clients have got, counted at the relays. Null unless each active relay reports them"),
]


class TrafficJson(TypedDict):
    endpoints: Annotated[list[EndpointJson], Doc("where clients send their requests")]
    window_s: Annotated[float, Doc("the period of the rates and times")]
    total: Annotated[TrafficFiguresJson, Doc("all groups. A request through prefill and decode counts once")]
    groups: Annotated[dict[str, TrafficFiguresJson], Doc("by group")]
    error_responses_per_s: ErrorResponses
    relays: Relays
    missing_nodes: Annotated[dict[str, str], Doc("by node whose ranks are not counted, why not")]


class TrafficStepJson(TypedDict):
    age_s: Annotated[float, Doc("how long ago the step began")]
    requests_per_s: Annotated[float, Doc("completed requests")]
    tokens_per_s: Annotated[float, Doc("output tokens")]
    errors_per_s: Annotated[float, Doc("requests that have failed at a rank")]
    error_responses_per_s: ErrorResponses


class TrafficHistoryJson(TrafficJson):
    history: Annotated[list[TrafficStepJson], Doc("the last hour in steps of 30 s, newest first")]


class ScrapeTargetJson(TypedDict):
    targets: Annotated[list[str], Doc("its address and port")]
    labels: Annotated[dict[str, str], Doc("`job`, `node`, and for a rank `group`, `rank` and `role`")]

"""The requests of clients, and where Prometheus finds their metrics."""

from typing import Annotated

from typing_extensions import NotRequired, TypedDict

from yrnode.interface.doc import Doc


class TrafficFiguresJson(TypedDict):
    requests_per_s: Annotated[float | None, Doc("completed requests per second. Each figure is null if unknown")]
    tokens_per_s: Annotated[float | None, Doc("output tokens per second")]
    errors_per_s: Annotated[float | None, Doc("requests per second that failed at a rank")]
    running: Annotated[int | None, Doc("requests that are running in the engines")]
    waiting: Annotated[int | None, Doc("requests that the ranks have received, but are not running")]
    first_token_s: Annotated[float | None, Doc("the median time to first token (TTFT)")]
    per_token_s: Annotated[
        float | None, Doc("the mean time per output token (TPOT), or per step with speculative decoding")
    ]
    kv_cache_usage: Annotated[float | None, Doc("usage of the fullest KV cache, from 0 to 1")]


class EndpointJson(TypedDict):
    url: Annotated[str, Doc("the base URL for an OpenAI client")]
    models: Annotated[list[str], Doc("the model names that the endpoint accepts")]


class RelayCountsJson(TypedDict):
    answered: Annotated[int, Doc("requests with a complete response, which may be a rejection by vLLM")]
    delayed: Annotated[int, Doc("completed requests that waited or were retried before their response began")]
    resumed: Annotated[int, Doc("completed streams that were resumed after an interruption")]
    refused: Annotated[int, Doc("requests rejected because of a limit, or as poison requests")]
    lost: Annotated[
        int, Doc("streams that could not continue, and requests that only got errors or whose process died")
    ]
    waiting: Annotated[int, Doc("requests that are waiting in the relay")]
    queued: Annotated[int, Doc("further requests that its fair queue keeps, because all ranks are full")]


Relays = Annotated[
    dict[str, RelayCountsJson], Doc("request counts since each relay started, keyed by reachable node")
]


ErrorResponses = Annotated[
    float | None,
    Doc("error responses to clients per second; null unless every active relay has logged them"),
]


class RequestGapJson(TypedDict):
    node: Annotated[str, Doc("the node of the relay")]
    since: Annotated[str, Doc("the beginning of the period in which the requests have arrived")]
    until: Annotated[str, Doc("its end")]
    cause: Annotated[
        str,
        Doc(
            "`crash`: a process died, so the tokens of its open requests are unknown. `reboot`: the last records and "
            "tokens before a power cut are missing. `disk`: the access log lacks records, but the usage is complete"
        ),
    ]
    requests: Annotated[int, Doc("the lost requests, or with `disk` the missing records")]


class BusiestClientJson(TypedDict):
    client: Annotated[str, Doc("its address, and the position of its API key")]
    requests: Annotated[int, Doc("its running and queued requests")]


class TrafficJson(TypedDict):
    endpoints: Annotated[list[EndpointJson], Doc("where clients send their requests")]
    window_s: Annotated[float, Doc("the time window of the rates and latencies")]
    total: Annotated[
        TrafficFiguresJson, Doc("the total of all groups. A request through prefill and decode counts once")
    ]
    groups: Annotated[dict[str, TrafficFiguresJson], Doc("the figures of each group")]
    clients: Annotated[
        TrafficFiguresJson | None,
        Doc(
            "`total` with the requests, errors, TTFT and TPOT of the access logs. Errors are error responses to "
            "clients, and `waiting` includes the relays' `waiting` and `queued`. Null unless the log of every active "
            "relay was read"
        ),
    ]
    error_responses_per_s: ErrorResponses
    relays: Relays
    gaps: Annotated[list[RequestGapJson], Doc("the ten newest periods of the last hour that lack records or tokens")]
    busiest_client: NotRequired[
        Annotated[BusiestClientJson, Doc("only in the status of the control socket, while requests are `queued`")]
    ]
    missing_nodes: Annotated[dict[str, str], Doc("why a node's ranks are not counted, keyed by node")]
    missing_logs: Annotated[dict[str, str], Doc("why the clients of a node's relay are not counted, keyed by node")]


class TrafficStepJson(TypedDict):
    age_s: Annotated[float, Doc("how long ago the step began")]
    requests_per_s: Annotated[float, Doc("completed requests per second")]
    tokens_per_s: Annotated[float, Doc("output tokens per second")]
    errors_per_s: Annotated[float, Doc("requests per second that failed at a rank")]
    is_complete: Annotated[bool, Doc("false if these three rates lack a time in which a daemon was not running")]
    responses_per_s: Annotated[float | None, Doc("completed requests of clients per second, if they are logged")]
    response_tokens_per_s: Annotated[
        float | None, Doc("the output tokens per second of the clients' ended requests, if they are logged")
    ]
    error_responses_per_s: ErrorResponses
    first_token_s: Annotated[float | None, Doc("the median TTFT of the streams through the relays; null without any")]
    per_token_s: Annotated[float | None, Doc("the mean TPOT of those streams")]
    duration_s: Annotated[float | None, Doc("the mean duration of the requests that the relays completed")]


class FailedRequestJson(TypedDict):
    id: Annotated[str, Doc("the `X-Request-Id`")]
    at: Annotated[str, Doc("when the request arrived")]
    node: Annotated[str, Doc("the node of the relay")]
    key_name: Annotated[str, Doc("the name of the client's API key; empty without a valid one")]
    api: Annotated[str, Doc("the path, as the client sent it")]
    model: Annotated[str, Doc("the model, as the client named it")]
    status: Annotated[int, Doc("the HTTP status of the response, or of the error that ended the stream")]
    outcome: Annotated[str, Doc("`rejected` by a rank, `refused` by the relay, or `lost`")]
    code: Annotated[str, Doc("the relay's error code, if any")]
    rank: Annotated[str, Doc("the rank or group of the last attempt, if known")]
    duration_s: Annotated[float, Doc("the time until the request ended")]


class KeyTrafficJson(TypedDict):
    key_name: Annotated[str, Doc("the name of the API key; empty for requests without one")]
    open_requests: Annotated[int | None, Doc("its requests that have not ended. Each count is null if unknown")]
    waiting_requests: Annotated[int | None, Doc("those of them that wait in a relay")]
    open_completion_tokens: Annotated[int | None, Doc("the output tokens of its open streams so far")]
    requests: Annotated[int | None, Doc("its ended requests of the last hour that count as usage")]
    prompt_tokens: Annotated[int | None, Doc("their prompt tokens, as far as the access logs have them")]
    completion_tokens: Annotated[int | None, Doc("their output tokens")]


class TrafficHistoryJson(TrafficJson):
    keys: Annotated[list[KeyTrafficJson], Doc("the keys in use at all relays; most open requests first")]
    history: Annotated[list[TrafficStepJson], Doc("the last hour in steps of 30 s, newest first")]
    failed_count: Annotated[int, Doc("the failed requests of the last hour at all relays")]
    failed_requests: Annotated[
        list[FailedRequestJson], Doc("ten of them: the lost ones, then other errors, and the newest first")
    ]


class ScrapeTargetJson(TypedDict):
    targets: Annotated[list[str], Doc("the scrape target's address and port")]
    labels: Annotated[dict[str, str], Doc("`job`, `node`, and for a rank `group`, `rank` and `role`")]

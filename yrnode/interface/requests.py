"""What `yrnode requests` prints. The keys of a request are those of the relay's record that users can rely on."""

from dataclasses import dataclass, field
from typing import Annotated

from yrnode.interface.doc import Doc
from yrnode.relay.records.record import CANCELLED, COMPLETED, LOST, REFUSED, REJECTED

_OUTCOME = Doc(
    "how it has ended. A rank rejects it, the relay refuses it, the service loses it, and the client cancels it",
    (COMPLETED, REJECTED, REFUSED, LOST, CANCELLED),
)


@dataclass
class LoggedAttempt:
    rank: Annotated[str, Doc("the rank, or the decode rank; empty if another router has chosen it")]
    group: Annotated[str, Doc("its group; behind another router, known only for streams")]
    revision: Annotated[str, Doc("the ID of the group's revision")]
    prefill: Annotated[str, Doc("the prefill rank, if any")]
    outcome: Annotated[str, Doc("`completed`, `rejected`, `cancelled`, or the kind of failure, such as `reset`")]
    status: Annotated[int, Doc("the rank's HTTP status, or 0 without a response")]
    began_s: Annotated[float, Doc("its beginning, in seconds after the request's arrival")]
    ttft_s: Annotated[float | None, Doc("the time from its beginning to its first event")]
    duration_s: Annotated[float, Doc("its duration")]
    events: Annotated[int, Doc("how many events of a stream it has delivered")]


@dataclass
class LoggedRequest:
    """A line of the access log. The file has further keys, which may change, and lacks `node`."""

    id: Annotated[str, Doc("the `X-Request-Id` of the response")]
    time: Annotated[float, Doc("the arrival, as Unix time")]
    address: Annotated[str, Doc("the client's IP address")]
    key: Annotated[int | None, Doc("the position of its API key in the cluster file, beginning with 1")]
    traceparent: Annotated[str, Doc("the request's header, if it is valid")]
    method: Annotated[str, Doc("the HTTP method")]
    api: Annotated[str, Doc("the path, without its query")]
    model: Annotated[str, Doc("the model that the request names")]
    size: Annotated[int, Doc("the bytes of the request's body")]
    status: Annotated[int, Doc("the HTTP status, or that of the error event of a stream; 0 without a response")]
    outcome: Annotated[str, _OUTCOME]
    code: Annotated[str, Doc("the relay's error code")]
    last_failure: Annotated[str, Doc("how the last failed attempt has ended")]
    wait_s: Annotated[float, Doc("the time in the relay, in which no rank had the request")]
    ttft_s: Annotated[float | None, Doc("the time to the first event of a stream")]
    duration_s: Annotated[float, Doc("the time to the end of the response")]
    prompt_tokens: Annotated[int | None, Doc("from the response's `usage`, if it has one")]
    completion_tokens: Annotated[int | None, Doc("from the response's `usage`, if it has one")]
    finish_reason: Annotated[str, Doc("from the response")]
    attempts: Annotated[list[LoggedAttempt], Doc("the attempts; of very many, the first and the last ones")]
    node: Annotated[str, Doc("the node of its relay")] = ""


@dataclass
class ClientUsage:
    address: Annotated[str, Doc("the client's IP address")]
    key: Annotated[int | None, Doc("the position of its API key")]
    requests: Annotated[int, Doc("the number of its requests")]
    failed: Annotated[int, Doc("how many of them were rejected, refused or lost")]
    duration_s: Annotated[float, Doc("the sum of their durations")]


_Requests = list[LoggedRequest]


@dataclass
class RequestSummary:
    """The requests of all relays that match the arguments. Each list has at most `-n` items."""

    count: Annotated[int, Doc("the number of requests")] = 0
    failed_count: Annotated[int, Doc("how many of them were rejected, refused or lost")] = 0
    latest: Annotated[_Requests, Doc("the latest ones, newest first")] = field(default_factory=list)
    failed: Annotated[_Requests, Doc("the latest failed ones, server errors first")] = field(default_factory=list)
    slowest: Annotated[_Requests, Doc("those with the longest duration")] = field(default_factory=list)
    clients: Annotated[list[ClientUsage], Doc("the clients with the most requests")] = field(default_factory=list)
    missing_nodes: Annotated[dict[str, str], Doc("why a node's log was not read")] = field(default_factory=dict)

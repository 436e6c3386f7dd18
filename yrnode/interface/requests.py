"""What `yrnode requests` prints. The keys of a request are those of the relay's record that users can rely on."""

from yrnode.interface.doc import Doc
from yrnode.model.request_summary import ClientUsage, KeyUsage, LogGap, LoggedAttempt, LoggedRequest, RequestSummary
from yrnode.relay.protocol.request_record import (
    CANCELLED,
    COMPLETED,
    LOST,
    OPEN,
    PREFILL,
    QUEUED,
    REFUSED,
    REJECTED,
    SENT,
    STREAMING,
    WAITING,
)

_OUTCOME = Doc(
    "how it has ended. A rank rejects it, the relay refuses it, the service loses it, and the client or an "
    "operator cancels it",
    (COMPLETED, REJECTED, REFUSED, LOST, CANCELLED, OPEN),
)

REQUEST_KEYS: dict[type, dict[str, Doc]] = {
    LoggedAttempt: {
        "rank": Doc("the rank, or the decode rank; empty if another router has chosen it"),
        "group": Doc("its group; behind another router, known only for streams"),
        "revision": Doc("the ID of the group's revision"),
        "prefill": Doc("the prefill rank, if any"),
        "outcome": Doc("`completed`, `rejected`, `cancelled`, `open`, or the kind of failure, such as `reset`"),
        "status": Doc("the rank's HTTP status, or 0 without a response"),
        "began_s": Doc("its beginning, in seconds after the request's arrival"),
        "ttft_s": Doc("the time from its beginning to its first event"),
        "duration_s": Doc("its duration"),
        "events": Doc("how many events of a stream it has delivered"),
        "load": Doc("how many other requests of this relay the rank had at its beginning"),
        "capacity": Doc("how many requests the rank computes at once, or 0 behind another router"),
    },
    LoggedRequest: {
        "id": Doc("the `X-Request-Id` of the response"),
        "time": Doc("the arrival, as Unix time"),
        "address": Doc("the client's IP address"),
        "key": Doc("the position of its API key in the cluster file, beginning with 1; null for a named key"),
        "key_name": Doc("the name of its API key; empty without a valid one"),
        "traceparent": Doc("the request's header, if it is valid"),
        "method": Doc("the HTTP method"),
        "api": Doc("the path, without its query"),
        "model": Doc("the model that the request names"),
        "size": Doc("the bytes of the request's body"),
        "status": Doc("the HTTP status, or that of the error event of a stream; 0 without a response"),
        "outcome": _OUTCOME,
        "code": Doc("the relay's error code"),
        "last_failure": Doc("how the last failed attempt has ended"),
        "wait_s": Doc("the time in the relay, in which no rank had the request"),
        "wait_cause": Doc("if it has found no free seat: how full the ranks were, and who had filled them"),
        "stage": Doc(
            "only of an open request: in the fair queue, waiting for a rank, at prefill, at a rank without any "
            "output so far, or streaming",
            (QUEUED, WAITING, PREFILL, SENT, STREAMING, ""),
        ),
        "ttft_s": Doc("the time to the first event of a stream"),
        "duration_s": Doc("the time to the end of the response, or the age of an open request"),
        "prompt_tokens": Doc("the tokens of its prompts, including the cached ones; null if unknown"),
        "cached_tokens": Doc("how many of them came from a cache; null if unknown"),
        "completion_tokens": Doc("the generated tokens; null if unknown"),
        "finish_reason": Doc("from the response"),
        "attempts": Doc("the attempts; of very many, the first and the last ones"),
        "node": Doc("the node of its relay"),
    },
    ClientUsage: {
        "address": Doc("the client's IP address"),
        "key": Doc("the position of its API key in the cluster file"),
        "key_name": Doc("the name of its API key"),
        "requests": Doc("the number of its ended requests"),
        "open_requests": Doc("the number of its open requests"),
        "failed": Doc("how many of them were rejected, refused or lost"),
        "duration_s": Doc("the sum of the durations of both"),
    },
    KeyUsage: {
        "key_name": Doc("the name of the API key; empty for the requests without one"),
        "requests": Doc("the number of its inference requests that have used tokens"),
        "prompt_tokens": Doc("the sum of the known counts, or null if none is known"),
        "cached_tokens": Doc("the same for the part of the prompts that came from a cache"),
        "completion_tokens": Doc("the same for the generated tokens"),
        "uncounted_requests": Doc("for `prompt`, `cached` and `completion`: how many requests the sum lacks, if any"),
    },
    LogGap: {
        "node": Doc("the node of the relay"),
        "since": Doc("the beginning, as Unix time"),
        "until": Doc("the end, as Unix time"),
        "reason": Doc("why requests are missing"),
    },
    RequestSummary: {
        "count": Doc("the number of ended requests"),
        "failed_count": Doc("how many of them were rejected, refused or lost"),
        "open_count": Doc("the number of open requests. With `--cancel`, of those that were cancelled"),
        "open": Doc("the oldest of them"),
        "latest": Doc("the latest ended ones, newest first"),
        "failed": Doc("the latest failed ones, server errors first"),
        "slowest": Doc("those with the longest duration"),
        "clients": Doc("the clients whose requests have taken the most time"),
        "keys": Doc("all API keys that have used tokens, beginning with the one that has used the most"),
        "gaps": Doc("the parts of the period that a log does not cover, so that the sums may be too low"),
        "missing_nodes": Doc("why a node's log was not read"),
        "unread_relays": Doc("why the open requests of a node were not read"),
    },
}

"""The record of one request. It has no prompt, no response and no key.

The access log has it as JSON, and a relay sends it to a daemon of another version. So fields may only be added, with
a default.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import pairwise

COMPLETED = "completed"
"""The outcome of a request whose client has got the whole response."""
REJECTED = "rejected"
"""The outcome of a request to which a rank or the router has responded with a client error, such as 400."""
REFUSED = "refused"
"""The outcome of a request that the relay has ended itself, before any output."""
LOST = "lost"
"""The outcome of a request that has failed because of a fault in the service."""
CANCELLED = "cancelled"
"""The outcome of a request whose client has left, or that an operator has ended. A running request has it too."""
OPEN = "open"
"""The outcome that `yrnode requests` shows for a request that has not ended."""

QUEUED = "queued"
"""The stage of an open request in the fair queue."""
WAITING = "waiting"
"""The stage of an open request that waits for a rank to serve, or for its next attempt."""
PREFILL = "prefill"
SENT = "sent"
"""The stage of an open request that a rank has, before any output. Without a stream, it lasts until the end."""
STREAMING = "streaming"

STALL_S = 30.0
"""An attempt of a stream may have stalled if it has had no event in this time."""
OPENING_LENGTH = 2048
"""A prompt's opening is so many of its first characters. They fill some blocks of a prefix cache."""


@dataclass
class AttemptRecord:
    """One attempt of a request. Its times are seconds."""

    rank: str = ""
    """The rank that has got the request, or its decode stage. Empty if a router has chosen the rank."""
    group: str = ""
    """The rank's group. Behind a router, it is known only for streams with marks."""
    revision: str = ""
    generation: int = 0
    prefill: str = ""
    """The component that has computed the prompt for a decode rank."""
    prefill_revision: str = ""
    outcome: str = CANCELLED
    """How the attempt has ended: `COMPLETED`, `REJECTED`, `CANCELLED`, or an `AttemptOutcome` in lower case."""
    status: int = 0
    """The status of the rank's response, or 0 without one."""
    error: str = ""
    """The kind of the rank's error, if `error_kinds.py` recognizes it."""
    load: int = 0
    """How many other requests of this relay the rank had at the beginning."""
    capacity: int = 0
    """How many requests the rank computes at once."""
    cached_size: int = 0
    """The bytes of the body that the rank has probably cached: the size of the conversation's last turn there."""
    prompt_rate: int = 0
    """The bytes of uncached prompts per second that the rank has received shortly before and during the attempt."""
    body_rate: int = 0
    """Like `prompt_rate`, but including the bytes that the rank has probably cached."""
    began_s: float = 0.0
    """The time from the request's arrival to this attempt. The other times begin with the attempt."""
    ttft_s: float | None = None
    duration_s: float = 0.0
    events: int = 0
    """How many events of a stream the attempt has forwarded to the client."""
    repeats_opening: bool = False
    """Whether this instance of the rank has had a prompt with the same opening, such as a system prompt."""

    @property
    def prefill_group(self) -> str:
        return self.prefill.split("/")[1] if self.prefill else ""


@dataclass
class RequestRecord:
    """One request as its client has seen it. Its times are seconds since the arrival."""

    id: str
    """The request's ID, which is the `X-Request-Id` of its response."""
    time: float
    """The arrival, in seconds since the epoch."""
    address: str
    key: int | None = None
    """The position of the client's API key among the configured ones, beginning with 1."""
    key_name: str = ""
    """The name of the client's API key, or an empty string without a valid one."""
    traceparent: str = ""
    """The header of W3C Trace Context, if it is valid."""
    method: str = ""
    api: str = ""
    """The path, without its query."""
    model: str = ""
    is_inference: bool = False
    """Whether this is an inference request.

    One that runs in the background is not, since the relay does not see its generation.
    """
    is_stream: bool = False
    size: int = 0
    """The bytes of the request's body."""
    max_tokens: int | None = None
    conversation: int = 0
    """A random number that the turns of a conversation share while the relay runs, or 0."""
    status: int = 0
    """The status of the response, or of the error event that has ended a stream. It is 0 without a response."""
    outcome: str = CANCELLED
    """How the request has ended: `COMPLETED`, `REJECTED`, `REFUSED`, `LOST` or `CANCELLED`."""
    code: str = ""
    """The relay's error code for a refused or lost request, or one that an operator has ended."""
    last_failure: str = ""
    """How the last failed attempt has ended, as the text of its `AttemptOutcome`."""
    wait_s: float = 0.0
    """The time in which no rank had the request, after its body had arrived."""
    wait_cause: str = ""
    """How full the ranks were and who had filled them, if the request has found no free seat."""
    was_delayed: bool = False
    """Whether the request has waited for another attempt before its response began."""
    was_resumed: bool = False
    """Whether the request has waited for another attempt in the middle of its stream."""
    ttft_s: float | None = None
    """The time to the first event of a stream."""
    duration_s: float = 0.0
    events: int = 0
    prompt_tokens: int | None = None
    cached_tokens: int | None = None
    completion_tokens: int | None = None
    finish_reason: str = ""
    is_blank: bool = False
    """Whether a response without a stream has neither a text nor a tool call."""
    digest: str = ""
    """A keyed hash of the body, if the request was tried on another replica after a rejection."""
    in_ledger: bool = False
    """Whether a ledger has its usage. That of a relay of 0.7.0 is taken from the access log."""
    attempts: list[AttemptRecord] = field(default_factory=list)

    @property
    def client(self) -> str:
        return name_client(self.address, self.key_name or self.key)

    @property
    def is_error(self) -> bool:
        """Whether the request has failed through a fault or a limit of the service, not through its own mistake."""
        return rate_failure(self.outcome, self.status) > 0

    @property
    def is_ordinary(self) -> bool:
        """Whether the request had at most one attempt, and was completed or cancelled by its client."""
        return self.outcome in (COMPLETED, CANCELLED) and len(self.attempts) <= 1

    @property
    def stratum(self) -> tuple[bool, bool]:
        """The class in which the record is sampled and kept, so that a flood in one displaces nothing in another."""
        return self.is_ordinary, self.find_dispute() is not None

    def find_dispute(self) -> tuple[AttemptRecord, AttemptRecord] | None:
        """Return an attempt that a rank has rejected and the next one, if another rank has accepted that.

        Otherwise return None.
        """
        for first, second in pairwise(self.attempts):
            # The events are counted only at the end of an attempt.
            has_output = second.events > 0 or second.ttft_s is not None
            is_accepted = second.outcome == COMPLETED or (has_output and second.outcome != REJECTED)
            if first.outcome == REJECTED and first.group and is_accepted:
                return first, second
        return None


def rate_failure(outcome: str, status: int) -> int:
    """Return how bad the end of a request is, so that in a list a flood of mild failures hides no worse one.

    A lost request has 2, one that the service had no room for has 1, and any other has 0.
    """
    if outcome == LOST:
        return 2
    is_unavailable = outcome == REFUSED and status >= HTTPStatus.INTERNAL_SERVER_ERROR
    return int(is_unavailable or status == HTTPStatus.TOO_MANY_REQUESTS)


def name_client(address: str, key: str | int | None) -> str:
    """`key` is the name of the client's key. A record of 0.6.0 has only its position."""
    return f"{address} (key {key})" if key else address

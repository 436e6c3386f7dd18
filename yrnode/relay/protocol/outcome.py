"""Classify how one attempt has failed, from the rank's or the router's response alone."""

from __future__ import annotations

import re
from enum import Enum
from http import HTTPStatus

from yrnode.injected.middleware import marks
from yrnode.injected.middleware.handoffs import Interruption

_ENGINE_DEAD_MESSAGES = (
    b"EngineCore encountered an issue",
    b"The server had an error while processing your request.",  # since vLLM 0.35
)
_ENGINE_RECOVERS_MESSAGE = b"The engine has faulted"
_GENERATION_ERROR = re.compile(rb'"message": ?"Internal server error"')


class AttemptOutcome(Enum):
    """How an attempt has ended without a complete response. The values appear in errors and in the log."""

    UNAVAILABLE = "no rank was available"
    BUSY = "the rank was busy"
    NOT_STORED = "the rank does not have the stored response"
    REJECTED = "the rank rejected the request"
    RESET = "the response was interrupted"
    ENGINE_DEAD = "the engine died"
    RANK_ERROR = "the rank responded with an error"
    ROUTER_ERROR = "the router responded with an error"
    REPLAY_REJECTED = "the rank did not continue the stream"
    PREEMPTED = "the decode rank ran out of KV cache"
    HANDOFF_EXPIRED = "prefill did not hold the KV blocks until decode had fetched them"
    HANDOFF_MISMATCH = "prefill and decode built different prompts from the request; compare their chat templates"
    STUCK = "the request was stuck in its rank"
    UNACKNOWLEDGED = "the rank's host did not acknowledge the request; check the network and its MTU"
    UNDELIVERED = "the rank's events did not reach the relay; check the network between them"
    ROUTER_TIMEOUT = "the response exceeded the router's timeout; raise router.args.request-timeout-secs"
    GATEWAY_TIMEOUT = "the response exceeded a timeout between the relay and the rank"
    IDLE_TIMEOUT = "the rank sent no event within the timeout router.relay.max_wait"


COMPARED_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.NOT_FOUND, HTTPStatus.UNPROCESSABLE_ENTITY)
"""The statuses after which a request is tried once on another replica, which may accept it."""
ERRORS = frozenset({AttemptOutcome.RANK_ERROR, AttemptOutcome.ROUTER_ERROR})
TIMEOUTS = frozenset({AttemptOutcome.ROUTER_TIMEOUT, AttemptOutcome.GATEWAY_TIMEOUT, AttemptOutcome.IDLE_TIMEOUT})
INTERRUPTIONS = {
    Interruption.PREEMPTED.value: AttemptOutcome.PREEMPTED,
    Interruption.EXPIRED.value: AttemptOutcome.HANDOFF_EXPIRED,
    Interruption.NO_HANDOFF.value: AttemptOutcome.HANDOFF_MISMATCH,
    Interruption.STUCK.value: AttemptOutcome.STUCK,
}
"""The outcome for each reason with which a rank ends an attempt itself. These need no diagnosis."""


def classify_interruption(reason: str) -> AttemptOutcome:
    """Return the outcome for a rank's `Interruption`. An unknown one, from a later release, counts as a reset."""
    return INTERRUPTIONS.get(reason, AttemptOutcome.RESET)


def is_retriable(status: int) -> bool:
    """Return whether a response with this status is worth another attempt."""
    return status == HTTPStatus.TOO_MANY_REQUESTS or (status >= 500 and status != HTTPStatus.NOT_IMPLEMENTED)


def is_generation_error(body: bytes) -> bool:
    """Return whether this is vLLM's error for a request that a working engine has ended, as after a failed load."""
    return _GENERATION_ERROR.search(body) is not None


def classify_error(status: int, body: bytes, *, is_direct: bool) -> AttemptOutcome:
    """Classify a retriable response or error event. `is_direct`: there was no router in front of the rank."""
    # The errors of routers have other forms than those of vLLM.
    is_from_rank = is_direct or marks.is_server_error(b"data:" + body)
    if any(message in body for message in _ENGINE_DEAD_MESSAGES):
        return AttemptOutcome.ENGINE_DEAD
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return AttemptOutcome.BUSY
    if status == HTTPStatus.SERVICE_UNAVAILABLE:
        return (
            AttemptOutcome.BUSY
            if is_from_rank and _ENGINE_RECOVERS_MESSAGE not in body
            else AttemptOutcome.UNAVAILABLE
        )
    if status == HTTPStatus.GATEWAY_TIMEOUT:
        return AttemptOutcome.GATEWAY_TIMEOUT
    return AttemptOutcome.RANK_ERROR if is_from_rank else AttemptOutcome.ROUTER_ERROR

"""What a relay, a prefill rank and a decode rank send each other for one request.

relay -> decode    the headers                      100 Continue, when decode has recorded its claim
relay -> prefill   the headers and the body         one line of JSON, with a `Handoff` for each sequence
relay -> decode    that line, and then the body     the response
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Any, TypedDict

METHOD = "PATCH"
"""The HTTP method of both stages' requests.

A rank without this package rejects it with status 405, and so cannot take the body for an ordinary prompt.
"""
STAGE_HEADER = "x-yrnode-stage"
ID_HEADER = "x-yrnode-handoff"
PEER_HEADER = "x-yrnode-peer"
"""The header with the URL of the rank that runs the other stage."""
REQUEST_HEADERS = (STAGE_HEADER, ID_HEADER, PEER_HEADER)
INTERRUPTION_HEADER = "x-yrnode-interruption"
CONTENT_TYPE = "application/x-yrnode-handoffs"
SCHEDULER_PATH = "/yrnode/scheduler"
"""The route with which the daemon checks that the API server can query its engines' schedulers (status 200)."""


class HandoffStage(Enum):
    PREFILL = "prefill"
    DECODE = "decode"


class Interruption(Enum):
    """Why a rank has ended an attempt that the relay should repeat."""

    PREEMPTED = "preempted"  # decode is short of memory
    EXPIRED = "expired"  # prefill no longer holds the blocks, or soon will not
    NO_HANDOFF = "no-handoff"  # the two ranks have made different prompts of the body
    STUCK = "stuck"  # it has not moved for its limit, on a rank of any role


class Handoff(TypedDict):
    """The data that decode needs to fetch the KV blocks of one prompt from prefill."""

    prompt: str
    """The checksum of the prompt's tokens."""
    index: int | None
    """The prompt's position in the request, to distinguish equal tokens."""
    params: dict[str, Any]
    """The connector's `kv_transfer_params`."""
    cache_counts: dict[str, int]
    """Prefill's counts of cached tokens, for `usage`. Decode would count every transferred token as cached."""
    valid_s: float
    """The seconds for which prefill's blocks are safe to read.

    They count from the request's arrival, so that no clocks of different machines are compared.
    """
    renewal_s: float
    """The seconds of the lease that the connector's heartbeats keep left while the ranks reach each other.

    It is 0 for a connector without heartbeats.
    """


def hash_prompt(tokens: Sequence[int]) -> str:
    """Return a checksum of a prompt's tokens that is equal on all ranks.

    Python's hash of integers has no random seed, and needs no slow conversion into bytes.
    """
    return f"{len(tokens)}:{hash(tuple(tokens)):x}"

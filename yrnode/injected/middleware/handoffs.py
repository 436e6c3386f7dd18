"""What a relay, a prefill rank and a decode rank send each other for one request.

    relay -> decode    the headers                      100 Continue, when decode has recorded its claim
    relay -> prefill   the headers and the body         one line of JSON, with a `Handoff` for each sequence
    relay -> decode    that line, and then the body     the answer

Relays and ranks outlive upgrades, so keys and reasons may only be added.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Any, TypedDict

METHOD = "PATCH"
"""A rank without this package rejects it with status 405, and so cannot take the body for an ordinary prompt."""
STAGE_HEADER = "x-yrnode-stage"
ID_HEADER = "x-yrnode-handoff"
PEER_HEADER = "x-yrnode-peer"
"""The URL of the rank for the other stage."""
REQUEST_HEADERS = (STAGE_HEADER, ID_HEADER, PEER_HEADER)
INTERRUPTION_HEADER = "x-yrnode-interruption"
CONTENT_TYPE = "application/x-yrnode-handoffs"
SCHEDULER_PATH = "/yrnode/scheduler"
"""For the daemon. It has status 200 if the API server can query the schedulers of its engines."""


class HandoffStage(Enum):
    PREFILL = "prefill"
    DECODE = "decode"


class Interruption(Enum):
    """Why a rank has ended an attempt, which the relay should begin again."""

    PREEMPTED = "preempted"  # decode is short of memory
    EXPIRED = "expired"  # prefill no longer holds the blocks, or soon will not
    NO_HANDOFF = "no-handoff"  # the two ranks have made different prompts of the body
    STUCK = "stuck"  # it has not moved for its limit, on a rank of any role


class Handoff(TypedDict):
    prompt: str
    """The checksum of the prompt's tokens."""
    index: int | None
    """Tells apart the prompts of a request that have the same tokens. A prefill rank of 0.5.0 does not send it."""
    params: dict[str, Any]
    """The connector's `kv_transfer_params`."""
    cache_counts: dict[str, int]
    """The counts for `usage`. Decode's own ones would have every transferred token as cached."""
    valid_s: float
    """Until the connector frees the blocks, counted from the arrival of the request. So no clocks are compared."""
    renewal_s: float
    """While the ranks reach each other, the connector's heartbeats keep at least this time left. 0 if it has none."""


def hash_prompt(tokens: Sequence[int]) -> str:
    """Python's hash of integers has no random seed, and needs no slow conversion into bytes."""
    return f"{len(tokens)}:{hash(tuple(tokens)):x}"

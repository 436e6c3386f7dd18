"""What a rollout reads about the requests of the groups that it has just updated.

Daemons of different versions exchange these values. So fields may only be added, with a default.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

PROOF_REQUESTS = 3
"""How many different requests with one error prove a fault."""


class TrafficCheck(str, Enum):
    """Which evidence rolls a replica back."""

    ERRORS = "errors"  # requests that only the updated replica fails
    ALL = "all"  # also clear changes of its responses
    OFF = "off"  # none is read


@dataclass(frozen=True)
class TrafficCheckOptions:
    check: TrafficCheck = TrafficCheck.ERRORS
    timeout_s: float = 60.0
    """The longest wait for requests after each step. Pending requests prolong it."""


@dataclass(frozen=True)
class NewError:
    """An error that an updated group gives for requests that another replica completes."""

    error: str
    """Its status and description."""
    completed_by: str
    requests: tuple[str, ...]
    """A value for each request, which is equal for equal requests."""

    def describe(self) -> str:
        count = len(set(self.requests))
        requests = "1 request" if count == 1 else f"{count} different requests"
        return f"fails {requests} that {self.completed_by} completes, with {self.error}"


@dataclass(frozen=True)
class ResponseChange:
    """A difference in the responses that proves no fault, such as a slowdown."""

    text: str
    """What the group does, with the figures."""
    is_clear: bool = False
    is_slowness: bool = False


@dataclass(frozen=True)
class TrafficEvidence:
    """What the records of one relay show about an updated group."""

    requests: int = 0
    """How many the group has got. A daemon counts from its own start."""
    quiet_s: float | None = None
    """The time since the last request for the group or its replicas, if there was one. It is 0 while one runs."""
    has_baseline: bool = False
    """Whether there is another replica to compare with, or else the group's requests before the update."""
    errors: tuple[NewError, ...] = ()
    changes: tuple[ResponseChange, ...] = ()
    exceeded_limits: tuple[str, ...] = ()
    """The flags that the update has lowered, and because of which the group rejects requests."""
    pending_requests: int = 0
    """How many further different requests become `errors` if the old replica that now has them accepts them."""


@dataclass(frozen=True)
class RelayEvidence:
    """The evidence of one node's relay by group, or the `problem` that prevents reading it."""

    node: str
    groups: Mapping[str, TrafficEvidence]
    problem: str = ""
    is_transient: bool = False
    """Whether the next request may not have the problem."""

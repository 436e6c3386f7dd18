"""The row of a route, and what a client may send. The router and the OpenAPI document both read them."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

from annotated_types import MinLen

from yrnode.interface.doc import Doc

STREAM = "text/event-stream"
MAX_EVENT_WAIT_S = 60.0
"""Upper bound of `/events?wait=`."""
MAX_BODY_BYTES = 64 * 1024
MAX_DIGITS = 18
"""The length limit of a number in a request."""
CONTROL_VERBS = ("start", "stop", "restart", "pause", "resume", "fence")
DRILLS = ("kill", "freeze", "hang", "spin", "etcd-down", "etcd-empty", "daemon-kill")
"""Faults that `drill` can inject. `spin` needs the fake vLLM. `daemon-kill` only emits the event."""


@dataclass(frozen=True)
class Route:
    """The types of answers are texts such as "status.StatusJson", so that the daemon need not import `interface/`."""

    summary: str
    handler: Callable[..., Awaitable[Any]]
    """It gets the request, and returns the response. With `body`, it also gets that, and returns only the JSON."""
    answer: Any = None
    """The type of the JSON."""
    query: Mapping[str, Any] = field(default_factory=dict)
    required: tuple[str, ...] = ()
    body: Any = None
    converts_values: bool = False
    """Whether the body may have "5" for a number, or 0 for false. Only routes that were released like this do."""
    max_body_bytes: int = MAX_BODY_BYTES
    text_type: str = ""
    messages: Mapping[str, Any] = field(default_factory=dict)
    """The types of its server-sent events, by name."""
    is_probe: bool = False
    """It returns the answer with status 503 too."""


@dataclass(frozen=True)
class ControlRequest:
    target: Annotated[str, MinLen(1), Doc("the target, as for the CLI command; for `drain`, a node")]
    reason: Annotated[str, Doc("the reason, which is recorded in the events")] = ""
    dry_run: Annotated[bool, Doc("only return the request's impact")] = False


@dataclass(frozen=True)
class DrainRequest(ControlRequest):
    timeout_s: Annotated[float, Doc("the drain timeout")] = 300.0


@dataclass(frozen=True)
class DrainedRestartRequest(ControlRequest):
    timeout_s: Annotated[float, Doc("the drain timeout; 0 restarts immediately")] = 60.0
    force: Annotated[bool, Doc("skip the host checks")] = False


@dataclass(frozen=True)
class StopRequest(ControlRequest):
    timeout_s: Annotated[float, Doc("the drain timeout; 0 stops immediately")] = 0.0


@dataclass(frozen=True)
class NotifyRequest:
    test: Annotated[bool, Doc("first send a test message to each receiver")] = False

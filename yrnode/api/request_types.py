"""What a client may send. The routes and the OpenAPI document both read these types."""

from dataclasses import dataclass
from typing import Annotated

from annotated_types import MinLen

from yrnode.interface.doc import Doc

STREAM = "text/event-stream"
MAX_EVENT_WAIT_S = 60.0
"""Upper bound of `/events?wait=`."""
MAX_DIGITS = 18
"""The length limit of a number in a request."""
CONTROL_VERBS = ("start", "stop", "restart", "pause", "resume", "fence")
DRILLS = ("kill", "freeze", "hang", "spin", "etcd-down", "etcd-empty", "daemon-kill")
"""Faults that `drill` can inject. `spin` needs the fake vLLM. `daemon-kill` only emits the event."""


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

"""The states of a component and the operations that change them.

`TRANSITIONS` is the only definition. Decisions request operations, and the node carries them out.
`python -m yrnode.model.lifecycle` prints the diagram for ARCHITECTURE.md.
"""

from __future__ import annotations

from enum import Enum
from functools import cached_property

from yrnode.model.formats import OpenEnum

FAILURE_RESET_S = 600.0
"""What has been ready for this long starts again with a failure count of 0."""


class Tier(str, Enum):
    """Components start in this order and stop in the reverse order."""

    ETCD = "etcd"
    COORDINATOR = "coordinator"
    CACHE = "cache"
    SERVICE = "service"
    ENGINE = "engine"
    ROUTER = "router"
    RELAY = "relay"

    @cached_property
    def order(self) -> int:
        return list(Tier).index(self)


class ComponentState(OpenEnum):
    STOPPED = "stopped"
    CLEANING = "cleaning"  # leftovers of the previous instance are being removed
    STARTING = "starting"  # a process runs, but its startup checks have not passed yet
    READY = "ready"
    UNHEALTHY = "unhealthy"  # was ready, and a check has failed as often as its threshold
    STOPPING = "stopping"  # until no process of the instance is left
    BACKOFF = "backoff"  # waits before the next start
    FAILED = "failed"  # stopped until an operator restarts it


class ComponentOperation(str, Enum):
    CLEAN = "clean"
    START = "start"
    MARK_READY = "ready"
    MARK_UNHEALTHY = "unhealthy"
    MARK_RECOVERED = "recovered"
    START_SUCCESSOR = "successor"  # replace the instance without a stop
    STOP = "stop"
    FINISH_STOP = "stopped"
    BACK_OFF = "back-off"
    FAIL = "fail"


_S = ComponentState
_O = ComponentOperation

TRANSITIONS: dict[ComponentState, dict[ComponentOperation, ComponentState]] = {
    _S.STOPPED: {_O.CLEAN: _S.CLEANING, _O.FAIL: _S.FAILED, _O.STOP: _S.STOPPED},
    _S.CLEANING: {_O.START: _S.STARTING, _O.FAIL: _S.FAILED, _O.STOP: _S.STOPPING},
    _S.STARTING: {_O.MARK_READY: _S.READY, _O.STOP: _S.STOPPING},
    _S.READY: {_O.MARK_UNHEALTHY: _S.UNHEALTHY, _O.START_SUCCESSOR: _S.READY, _O.STOP: _S.STOPPING},
    _S.UNHEALTHY: {_O.MARK_RECOVERED: _S.READY, _O.STOP: _S.STOPPING},
    _S.STOPPING: {_O.FINISH_STOP: _S.STOPPED, _O.BACK_OFF: _S.BACKOFF, _O.FAIL: _S.FAILED, _O.STOP: _S.STOPPING},
    _S.BACKOFF: {_O.CLEAN: _S.CLEANING, _O.STOP: _S.STOPPED},
    _S.FAILED: {_O.CLEAN: _S.CLEANING, _O.FINISH_STOP: _S.STOPPED, _O.STOP: _S.STOPPED},
}

RUNNING = frozenset({ComponentState.STARTING, ComponentState.READY, ComponentState.UNHEALTHY})
"""States with a process that is not being stopped."""

WITH_PROCESS = RUNNING | {ComponentState.STOPPING}
"""States in which a process of the component may exist."""

PAST_STARTUP = frozenset({ComponentState.READY, ComponentState.UNHEALTHY})
"""States of a component that has been ready and still runs."""


def get_next_state(state: ComponentState, operation: ComponentOperation) -> ComponentState:
    """Return the state after the operation. Raise ValueError if the state does not allow it."""
    try:
        return TRANSITIONS[state][operation]
    except KeyError:
        raise ValueError(f"no operation {operation.value} in state {state.value}") from None


def render_diagram() -> str:
    """Return the transitions as a Mermaid state diagram."""
    lines = ["stateDiagram-v2", "    [*] --> stopped"]
    for state, operations in TRANSITIONS.items():
        for operation, target in operations.items():
            if target is not state:
                lines.append(f"    {state.value} --> {target.value}: {operation.value}")
    return "\n".join(lines)


if __name__ == "__main__":
    print(render_diagram())

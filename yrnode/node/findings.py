"""Record the problems that background tasks find. They are only shown: no start or stop depends on them."""

from __future__ import annotations

import time
from collections.abc import Mapping

from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.layout import ROUTER
from yrnode.model.snapshot import Failure
from yrnode.node.state import NodeState
from yrnode.policy.withheld_restarts import find_withheld_restarts
from yrnode.setbacks import list_setbacks
from yrnode.telemetry.events import EventLog


def record_findings(state: NodeState, events: EventLog, source: str, found: Mapping[str, Failure]) -> None:
    """Replace those of one source, with an event for each that begins or ends. One that lasts keeps its beginning."""
    previous = state.findings.get(source, {})
    present = {key: Failure(previous.get(key, new).at, state.redact_cause(new.cause)) for key, new in found.items()}
    state.findings = {**state.findings, source: present}
    for key in sorted(present.keys() - previous.keys()):
        events.emit("node", EventType.CHECK_FAILED, present[key].cause)
    for key in sorted(previous.keys() - present.keys()):
        ended = Cause(Reason.RECOVERED, f"over: {previous[key].cause.describe()}")
        events.emit("node", EventType.CHECK_PASSED, ended)


async def record_setbacks(state: NodeState, events: EventLog) -> None:
    found = {
        subject: Failure(setback.first_at, Cause(Reason.DEGRADED, message, str(setback.error)))
        for subject, message, setback in list_setbacks(time.monotonic())
    }
    record_findings(state, events, "setbacks", found)


async def record_withheld_restarts(state: NodeState, events: EventLog) -> None:
    now = time.monotonic()
    withheld = find_withheld_restarts(state.create_snapshot(now)) if state.settings.only_exits else {}
    found = {name: Failure(now, cause) for name, cause in withheld.items()}
    record_findings(state, events, "withheld restarts", found)


async def record_foreign_backends(state: NodeState, events: EventLog) -> None:
    """One problem stands for all of them, because their number has no limit."""
    found = {}
    if state.router is not None and (urls := state.router.unknown_backends):
        message = f"has a backend that yrnode has not added: {', '.join(urls)}"
        cause = Cause(Reason.FOREIGN_BACKEND, message, "it gets the prompts and keys of clients", ROUTER)
        found[ROUTER] = Failure(time.monotonic(), cause)
    record_findings(state, events, "foreign backends", found)

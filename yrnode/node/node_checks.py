"""Record the results of checks that concern the node itself, not one of its components."""

from __future__ import annotations

import time

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckResult
from yrnode.model.event import EventType
from yrnode.model.spec import CheckSpec
from yrnode.node.state import NodeState
from yrnode.policy.components import health
from yrnode.telemetry.events import EventLog

_THRESHOLDS = CheckSpec("node", period_s=0.0, timeout_s=0.0, failure_threshold=1)


def record_node_check(node_state: NodeState, events: EventLog, name: str, result: CheckResult) -> None:
    """Also emit an event when the check begins to fail, and when it passes again."""
    previous = node_state.node_checks.get(name, CheckHistory())
    result = node_state.redact_result(result, previous.last_result)
    history = health.add_result(previous, result, time.monotonic(), _THRESHOLDS)
    node_state.node_checks = {**node_state.node_checks, name: history}
    if history.failing != previous.failing:
        event = EventType.CHECK_FAILED if history.failing else EventType.CHECK_PASSED
        reason = Reason.CHECK_FAILED if history.failing else Reason.RECOVERED
        events.emit("node", event, Cause(reason, result.detail))
        node_state.wake.set()

"""Record the results of checks that concern the node itself, not one of its components."""

from __future__ import annotations

import time

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckResult
from yrnode.model.event import EventType
from yrnode.model.snapshot import NodeProblem
from yrnode.model.spec import CheckSpec
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.policy.components import health
from yrnode.policy.published_health import list_blocked_names
from yrnode.telemetry.events import EventLog

_THRESHOLDS = CheckSpec("node", period_s=0.0, timeout_s=0.0, failure_threshold=1)


def record_node_check(
    node_state: NodeState,
    events: EventLog,
    name: str,
    result: CheckResult,
    kind: Reason | None = Reason.CHECK_WARNING,
) -> None:
    """Add a result to the history of one of the node's checks.

    While the check fails, it is a problem of this `kind`, if any. Its beginning and its end are events.
    """
    previous = node_state.node_checks.get(name, CheckHistory())
    result = node_state.redact_result(result, previous.last_result)
    history = health.add_result(previous, result, time.monotonic(), _THRESHOLDS)
    node_state.node_checks = {**node_state.node_checks, name: history}
    found = {name: _create_problem(node_state, name, Cause(kind, result.detail))} if history.failing and kind else {}
    report_problems(node_state, None, f"check {name}", found)
    if history.failing != previous.failing:
        event = EventType.CHECK_FAILED if history.failing else EventType.CHECK_PASSED
        reason = Reason.CHECK_FAILED if history.failing else Reason.RECOVERED
        subject = node_state.mount_outages[name].mount if kind is Reason.MOUNT_UNRESPONSIVE else name
        events.emit("node", event, Cause(reason, result.detail), subject=subject)
        node_state.wake.set()


def remove_node_check(node_state: NodeState, name: str) -> None:
    node_state.node_checks = {other: history for other, history in node_state.node_checks.items() if other != name}
    report_problems(node_state, None, f"check {name}", {})


def _create_problem(state: NodeState, name: str, cause: Cause) -> NodeProblem:
    since = time.monotonic()
    blocked = list(state.components.values()) if cause.reason is Reason.NODE_CONFLICT else []
    if cause.reason is Reason.MOUNT_UNRESPONSIVE:
        outage = state.mount_outages[name]
        since = outage.since
        blocked = [view for view in state.components.values() if view.name in outage.components]
    return NodeProblem(cause, since, tuple(list_blocked_names(*blocked)))

"""Repeat the checks of the host while a component cannot start, because its own error often points elsewhere."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from yrnode.model.cause import Reason
from yrnode.model.check_result import CheckHistory, fail, ok
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.snapshot import ComponentView
from yrnode.node.node_checks import record_node_check
from yrnode.node.state import NodeState
from yrnode.policy.components.restart import HOST_CHECK
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import list_start_faults
from yrnode.telemetry.events import EventLog

PERIOD_S = 10.0


async def check_host(
    state: NodeState, events: EventLog, create_context: Callable[[str], PreflightContext | None]
) -> None:
    """`create_context`: for a revision. Of the passed runs, only the first after a fault is recorded."""
    targets = {view.spec.rollout_target for view in state.components.values() if _cannot_start(view, state)}
    if targets and has_dead_mount(state):
        return
    faults: list[str] = []
    for revision in sorted({state.revisions.installed.get(target, "") for target in targets}):
        if context := await asyncio.to_thread(create_context, revision):
            faults += await asyncio.to_thread(list_start_faults, context)
    if faults:
        record_node_check(state, events, HOST_CHECK, fail("; ".join(dict.fromkeys(faults))), Reason.HOST_FAULT)
    elif state.node_checks.get(HOST_CHECK, CheckHistory()).failing:
        record_node_check(state, events, HOST_CHECK, ok("no fault of the host prevents a start"))


def has_dead_mount(state: NodeState) -> bool:
    """Each run of the checks would then leave more blocked threads behind."""
    return any(outage.ended_at is None for outage in state.mount_outages.values())


def _cannot_start(view: ComponentView, state: NodeState) -> bool:
    """The failed start of any rank counts, because the faulty node need not be the first to fail."""
    group = state.groups.get(view.spec.group or "")
    own = view.last_failure.cause if view.last_failure and view.failure_count else None
    cause = group.record.cause if group else own
    is_wanted = (group or view).should_run and view.state not in PAST_STARTUP
    return is_wanted and cause is not None and cause.reason in (Reason.START_FAILED, Reason.START_TIMEOUT)

"""While a start is stuck, show the errors in its log and in those of its peers, on whichever node they run."""

from __future__ import annotations

import asyncio
import time

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import RUNNING
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.node.problems import report_problems
from yrnode.node.runner.runner_set import RunnerSet
from yrnode.node.state import NodeState
from yrnode.policy.components.mounts import list_outages
from yrnode.policy.published_health import find_stuck_starts
from yrnode.policy.ranks import stuck_starts
from yrnode.telemetry.events import EventLog


async def read_start_errors(state: NodeState, events: EventLog, runners: RunnerSet) -> None:
    """Report one logged error for each stuck group, because its ranks usually log the same."""
    snapshot = state.create_snapshot(time.monotonic())
    stuck = find_stuck_starts(snapshot)
    awaited = {name: _find_stuck_group(name, snapshot) for name in snapshot.groups} | {name: name for name in stuck}
    found = {}
    for view in snapshot.components.values():
        unit = view.restart_unit
        if awaited.get(unit) and unit not in found and (error := await _read_error(view, runners, snapshot)):
            message = Message(
                "has an error in its log, which may explain why {} does not start",
                "的日志中有错误，可能是 {} 无法启动的原因",
                awaited[unit],
            )
            found[unit] = Cause(Reason.LOGGED_ERROR, message, error, view.name)
    report_problems(state, events, "start errors", found)


def _find_stuck_group(name: str, snapshot: Snapshot) -> str:
    involved = stuck_starts.list_involved_groups(name, snapshot)
    return next((n for n in involved if any(stuck_starts.list_published_causes(Reason.START_STUCK, n, snapshot))), "")


async def _read_error(view: ComponentView, runners: RunnerSet, snapshot: Snapshot) -> str:
    if view.state not in RUNNING or view.name not in runners or list_outages(view, snapshot):
        return ""
    hooks = runners[view.name].hooks
    return await asyncio.to_thread(lambda: hooks.find_recent_error(hooks.read_output(view.spec, view.instance)))

"""The store of this node's problems. They are only shown: a decision reads a fact of its own."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.message import Message
from yrnode.model.snapshot import NodeProblem
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

FoundProblems = Mapping[str, Cause | NodeProblem]
"""Problems by their subject. A plain cause begins now, and blocks nothing."""


def report_problems(state: NodeState, events: EventLog | None, source: str, found: FoundProblems) -> None:
    """Replace the problems of one source, with an event for each that begins or ends.

    A problem that lasts keeps its beginning. `events` is None for a source that has events of its own.
    """
    previous = state.problems.get(source, {})
    present = {}
    for subject, new in found.items():
        problem = NodeProblem(new, time.monotonic()) if isinstance(new, Cause) else new
        since = previous.get(subject, problem).since
        present[subject] = replace(problem, cause=state.redact_cause(problem.cause), since=since)
    if present == previous:
        return
    state.problems = {name: problems for name, problems in {**state.problems, source: present}.items() if problems}
    if events is None:
        return
    for subject in sorted(present.keys() - previous.keys()):
        events.emit("node", EventType.CHECK_FAILED, present[subject].cause, subject=source)
    for subject in sorted(previous.keys() - present.keys()):
        ended = Cause(Reason.RECOVERED, Message("over: {}", "已结束：{}", previous[subject].cause.describe()))
        events.emit("node", EventType.CHECK_PASSED, ended)

"""Keep an error in one step of a reconcile from preventing the other steps, and report it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from yrnode.model.event import EventType
from yrnode.model.snapshot import TaskFailure
from yrnode.node import background
from yrnode.node.state import NodeState


class StepErrors:
    """A step is listed among the failed tasks of the node until a reconcile ends without its error."""

    def __init__(self, node_state: NodeState) -> None:
        self._node_state = node_state
        self._errors: dict[str, Exception] = {}
        self._listed: dict[str, TaskFailure] = {}

    @contextlib.contextmanager
    def catch(self, step: str) -> Iterator[None]:
        try:
            yield
        except Exception as e:
            self._errors[step] = e
            background.report_error(step, e, "continuing without it", EventType.RECONCILE_FAILED)

    def update_failures(self, now: float) -> None:
        """Called at the end of each reconcile."""
        if not self._errors and not self._listed:
            return
        previous = self._listed
        self._listed = {
            step: TaskFailure(previous[step].count + 1 if step in previous else 1, now, background.describe_error(e))
            for step, e in self._errors.items()
        }
        self._errors = {}
        others = {name: failure for name, failure in self._node_state.failed_tasks.items() if name not in previous}
        self._node_state.failed_tasks = others | self._listed

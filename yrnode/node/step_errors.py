"""Keep an error in one step of a reconcile from preventing the other steps, and report it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from yrnode.model.event import EventType
from yrnode.model.message import Message
from yrnode.node import background
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState


class StepErrors:
    """A step is listed among the failed tasks of the node until a reconcile ends without its error."""

    def __init__(self, node_state: NodeState) -> None:
        self._node_state = node_state
        self._errors: dict[str, str] = {}

    @contextlib.contextmanager
    def catch(self, step: str) -> Iterator[None]:
        try:
            yield
        except Exception as e:
            self._errors[step] = background.describe_error(e)
            background.report_error(
                step, e, Message("continuing without it", "已跳过并继续运行"), EventType.RECONCILE_FAILED
            )

    def update_failures(self, now: float) -> None:
        """Report the steps that have failed, at the end of each reconcile."""
        previous = self._node_state.failed_tasks
        errors = self._errors.items()
        found = {step: background.count_failure(previous.get(step), step, error, now) for step, error in errors}
        report_problems(self._node_state, None, "steps", found)
        self._errors = {}

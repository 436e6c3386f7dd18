"""Search the log of a failed instance for its root cause.

Decisions and a group's restart wait for the search, but only for a limited time, because the log's mount may be dead.
The search itself is never given up: a cause that it finds later corrects the incident.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Future
from dataclasses import replace
from functools import partial

from yrnode.explain.incidents.fault_reports import add_exit_cause, add_logged_error, answers_with_errors
from yrnode.model.cause import Cause
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import RUNNING
from yrnode.node import background
from yrnode.node.state import NodeState
from yrnode.policy.components import mounts
from yrnode.programs.base.hooks import LifecycleHooks
from yrnode.programs.base.program import UnexpectedExit
from yrnode.programs.specs import explain_exit
from yrnode.util import threads
from yrnode.util.timing import wait_for_task

DECISION_WAIT_S = 2.0
"""How long decisions wait for the log of an instance that has exited."""
RESTART_WAIT_S = 10.0
"""How long a rank whose processes have ended counts as stopping for the sake of its log."""
CORRECTION_S = 2.0
"""The time in which a late cause reaches the group's record."""


class CauseSearch:
    """The searches for the instances of one component."""

    def __init__(self, name: str, hooks: LifecycleHooks, node_state: NodeState) -> None:
        self._name = name
        self._hooks = hooks
        self._state = node_state
        self.explaining_exit: asyncio.Task[None] | None = None
        self._exit_cause: Future[Cause] | None = None
        """The search after the exit of the present instance, until its result is recorded or the stop begins."""
        self._late_searches = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def _has_outage(self) -> bool:
        view = self._state.components[self._name]
        return bool(mounts.list_outages(view, self._state.create_snapshot(time.monotonic())))

    def _start_task(self, step: str, work: background.Work) -> asyncio.Task[None]:
        task = background.start_once(f"{self._name} {step}", work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def explain_exit(self, ended: UnexpectedExit, instance: str, exited_at: float) -> None:
        """Begin to search for a better cause than the exit status, which is recorded already."""
        read = partial(self._hooks.read_output, ended.spec, instance)
        search = self._exit_cause = threads.POOL.submit(lambda: explain_exit(replace(ended, lines=read())))

        async def record() -> None:
            await threads.wait_until_done(search)
            if self._exit_cause is search and self._state.components[self._name].state in RUNNING:
                self._exit_cause = None
                self._state.record_exit(self._name, search.result(), exited_at)
                self._state.wake.set()

        async def delay_decisions() -> None:
            try:
                await wait_for_task(recording, DECISION_WAIT_S)
            finally:
                self.explaining_exit = None

        recording = self._start_task("exit", record)
        if not self._has_outage():
            self.explaining_exit = self._start_task("exit", delay_decisions)

    def complete_fault(self, instance: str) -> asyncio.Task[None]:
        """Begin to add what the log shows to the fault of an instance that is about to be stopped.

        The log of each rank of a failed group may show the culprit. The stop adds errors, so it is read first.
        """
        state = self._state
        view = state.components[self._name]
        exit_cause, self._exit_cause = self._exit_cause, None
        error = None
        if view.spec.group and (view.last_fault or state.groups[view.spec.group].record.needs_reports):
            find = partial(self._hooks.find_logged_error, of_request=answers_with_errors(view))
            error = threads.POOL.submit(lambda: find(self._hooks.read_output(view.spec, instance)))
        return self._start_task("log", partial(self._record_findings, view, exit_cause, error))

    async def _record_findings(
        self, view: ComponentView, exit_cause: Future[Cause] | None, error: Future[str] | None
    ) -> None:
        """Record the results of the searches. `view`: the component at the beginning of its stop."""
        state = self._state
        if exit_cause is not None:
            await threads.wait_until_done(exit_cause)
            cause = state.prepare_exit_cause(exit_cause.result())
            fault = add_exit_cause(view, cause, state.create_snapshot(time.monotonic()))
            state.correct_exit(view, cause)
            state.correct_fault(view, fault)
            view = replace(view, last_fault=fault)
        if error is not None and await threads.wait_until_done(error) and error.result():
            text = state.redact(error.result())
            state.correct_fault(view, add_logged_error(view, text, state.create_snapshot(time.monotonic())))

    async def wait_for_fault(self, completing: asyncio.Task[None]) -> None:
        """Wait for a rank's task of `complete_fault`. Until then, no node takes the reports for complete."""
        if not self._state.components[self._name].spec.group:
            return
        if not await wait_for_task(completing, 0.0 if self._has_outage() else RESTART_WAIT_S):
            self._late_searches += 1
            self._state.late_searches |= {self._name}
            self._start_task("log", partial(self._end_late_search, completing))

    async def _end_late_search(self, completing: asyncio.Task[None]) -> None:
        """Until this ends, the relays do not rule out that a request has crashed the rank."""
        try:
            await asyncio.wait([completing])
            await asyncio.sleep(CORRECTION_S)
        finally:
            self._late_searches -= 1
            if not self._late_searches:
                self._state.late_searches -= {self._name}
            self._state.wake.set()

    async def close(self) -> None:
        await background.cancel_tasks(*self._tasks)

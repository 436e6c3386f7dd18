"""Keep the state of the ladder of remedies (`policy/routing/ladder.py`), and publish this node's part of it."""

from __future__ import annotations

from concurrent.futures import Future

from yrnode import threads
from yrnode.model.cause import Cause, Reason
from yrnode.model.layout import ROUTER
from yrnode.model.remedy import LadderReport
from yrnode.model.snapshot import Snapshot
from yrnode.node.coordination.group_coordinator import SAVE_RETRY_S, GroupCoordinator
from yrnode.node.persisted_state import describe_save_error
from yrnode.policy.routing.ladder import decide_change
from yrnode.policy.routing.route import list_answering_groups

TARGET = "service"
"""Of the events."""


class Remedies:
    def __init__(self, groups: GroupCoordinator) -> None:
        self._groups = groups
        self._node_state = groups.node_state
        self._save: Future[None] | None = None
        self._saved_at = 0.0

    def follow_test(self, snapshot: Snapshot) -> None:
        """Called on each reconcile."""
        state = self._node_state
        if change := decide_change(snapshot):
            state.ladder = change.ladder
            self._start_save(snapshot.now)
            if change.event is not None:
                self._groups.events.emit(TARGET, *change.event)
        # A step that is not saved could be repeated by the next daemon.
        steps = state.ladder.steps if ROUTER in snapshot.components and self._is_saved(snapshot.now) else ()
        report = LadderReport(list_answering_groups(snapshot), steps[-1] if steps else None)
        self._groups.registrar.publish_ladder(report)

    def _start_save(self, now: float) -> None:
        self._save = self._groups.persisted_state.save_ladder(self._node_state.ladder)
        self._saved_at = now
        threads.call_when_done(self._save, self._node_state.wake.set)

    def _is_saved(self, now: float) -> bool:
        """Also repeats a save that has failed."""
        if self._save is None or not self._save.done():
            return self._save is None
        error = describe_save_error(self._save)
        problem = Cause(Reason.DISK_FULL, f"cannot save the state of the remedies: {error}; retrying")
        self._groups.warnings.report_problem(TARGET, problem if error else None)
        if error and now - self._saved_at >= SAVE_RETRY_S:
            self._start_save(now)
        return not error

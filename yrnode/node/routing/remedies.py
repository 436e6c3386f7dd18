"""Keep the state of the ladder of remedies (`policy/routing/ladder.py`), and publish this node's part of it."""

from __future__ import annotations

from concurrent.futures import Future

from yrnode.model.layout import ROUTER
from yrnode.model.remedy import LadderReport
from yrnode.model.snapshot import Snapshot
from yrnode.node.coordination.group_coordinator import GroupCoordinator
from yrnode.policy.routing.ladder import decide_change
from yrnode.policy.routing.route import list_answering_groups

NAME = "service"
"""Of the events."""


class Remedies:
    def __init__(self, groups: GroupCoordinator) -> None:
        self._groups = groups
        self._node_state = groups.node_state
        self._save: Future[None] | None = None

    def follow_test(self, snapshot: Snapshot) -> None:
        """Take the next step of the ladder if one is due, and publish it once it is saved.

        Each reconcile calls this.
        """
        state = self._node_state
        if change := decide_change(snapshot):
            state.ladder = change.ladder
            self._start_save()
            if change.event is not None:
                self._groups.events.emit(NAME, *change.event)
        # A step that is not saved could be repeated by the next daemon.
        is_saved = self._save is None or (self._save.done() and self._save.exception() is None)
        steps = state.ladder.steps if ROUTER in snapshot.components and is_saved else ()
        report = LadderReport(list_answering_groups(snapshot), steps[-1] if steps else None)
        self._groups.registrar.publish_ladder(report)

    def _start_save(self) -> None:
        self._save = self._groups.persisted_state.save_ladder(self._node_state.ladder)
        problem = "cannot save the state of the remedies: {}; retrying"
        self._groups.follow_save(NAME, self._save, problem, self._start_save)

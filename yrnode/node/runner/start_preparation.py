"""Prepare the start of one component: remove leftovers, and wait until nothing prevents the start."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import ComponentView
from yrnode.model.standby import list_marked_names
from yrnode.node import background
from yrnode.node.state import NodeState
from yrnode.process import directories
from yrnode.process.cleanup import component_cleanup
from yrnode.process.cleanup.component_cleanup import CountRemoved
from yrnode.process.launch import InstanceOwner
from yrnode.programs.base.checks import disk
from yrnode.programs.base.hooks import LifecycleHooks, StartCondition
from yrnode.timing import Backoff

# Between two attempts to clean up, which read all processes of the host.
MIN_CLEANUP_DELAY_S = 0.2
MAX_CLEANUP_DELAY_S = 5.0


@dataclass
class StartPreparation:
    """Goes through the conditions of every start, and those that the program's hooks add."""

    name: str
    node_state: NodeState
    owner: InstanceOwner
    hooks: LifecycleHooks
    count_removed: CountRemoved

    @property
    def _view(self) -> ComponentView:
        return self.node_state.components[self.name]

    async def clean_up(self) -> None:
        """Remove leftovers, and wait for what the start needs. Only a configuration error ends the waiting."""
        conditions = (
            StartCondition(self._find_disk_problem),
            StartCondition(self._remove_leftovers, MAX_CLEANUP_DELAY_S),
            *self.hooks.list_start_conditions(),
            StartCondition(lambda: asyncio.to_thread(self._prepare_files)),
        )
        for condition in conditions:
            if blocker := await self._wait_while_blocked(condition):
                break
        self.node_state.record_cleanup(self.name, blocker)

    def _prepare_files(self) -> None:
        directories.prepare_directories(self._view.spec)
        self.hooks.prepare_files()

    async def _wait_while_blocked(self, condition: StartCondition) -> Cause | None:
        """Wait until nothing is found that prevents the start. Meanwhile it is shown as the component's cause.

        Return a configuration error at once: it does not disappear by itself.
        """
        cause = self._view.cause
        backoff = Backoff(MIN_CLEANUP_DELAY_S, condition.max_delay_s, jitter=0.5)
        while self._view.state is ComponentState.CLEANING:
            try:
                blocker = await condition.find_blocker()
            except Exception as e:
                blocker = Cause(Reason.INTERNAL_ERROR, f"cannot start: {e!r}; retrying", "", self.name)
                background.report_error(f"{self.name} clean-up", e, "retrying")
            is_permanent = blocker is not None and blocker.reason is Reason.CONFIGURATION
            if self._view.state is ComponentState.CLEANING:
                self.node_state.set_cause(self.name, cause if blocker is None or is_permanent else blocker)
            if blocker is None or is_permanent:
                return blocker
            self.node_state.wake.set()
            await asyncio.sleep(backoff.next_s())
        return None

    async def _find_disk_problem(self) -> Cause | None:
        spec = self._view.spec
        paths = (self.owner.run_dir, spec.log_file.parent, spec.working_dir)
        problem = await asyncio.to_thread(disk.find_unwritable, paths)
        return Cause(Reason.DISK_FULL, f"cannot start: {problem}", "", self.name) if problem else None

    async def _remove_leftovers(self) -> Cause | None:
        names = list_marked_names(view.spec for view in self.node_state.components.values())
        return await component_cleanup.clean_up_component(self._view.spec, self.owner, names, self.count_removed)

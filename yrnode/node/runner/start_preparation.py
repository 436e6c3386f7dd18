"""Prepare the start of one component: remove leftovers, and wait until nothing prevents the start."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from yrnode.checks import disk
from yrnode.cleanup import component_cleanup, memory
from yrnode.cleanup.component_cleanup import CountRemoved
from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import ComponentView
from yrnode.model.standby import list_marked_names
from yrnode.node import background
from yrnode.node.etcd.etcd_member import EtcdMembership
from yrnode.node.runner.devices import DeviceMonitor
from yrnode.node.state import NodeState
from yrnode.policy.components.memory import find_shortage
from yrnode.process import directories
from yrnode.process.launch import InstanceOwner
from yrnode.programs.etcd import etcd_data_dir
from yrnode.programs.vllm.spec.compiled_files import prepare_compile_dir
from yrnode.programs.vllm.spec.vllm_watchdog import prepare_stack_dumps
from yrnode.timing import Backoff

RETRY_DELAY_S = 1.0
# Between two attempts to clean up, which read all processes of the host.
MIN_CLEANUP_DELAY_S = 0.2
MAX_CLEANUP_DELAY_S = 5.0

FindBlocker = Callable[[], Awaitable[Cause | None]]


class StartPreparation:
    """`member`: etcd's membership, for etcd. `extra_arguments` and `extra_env` are results, for the next start."""

    def __init__(
        self,
        name: str,
        node_state: NodeState,
        owner: InstanceOwner,
        member: EtcdMembership | None,
        devices: DeviceMonitor,
        count_removed: CountRemoved,
    ) -> None:
        self._name = name
        self._node_state = node_state
        self._owner = owner
        self._member = member
        self._devices = devices
        self._count_removed = count_removed
        self.extra_arguments: tuple[str, ...] = ()
        self.extra_env: Mapping[str, str] = {}

    @property
    def _view(self) -> ComponentView:
        return self._node_state.components[self._name]

    async def clean_up(self) -> None:
        """Remove leftovers, and wait for what the start needs. Only a configuration error ends the waiting."""
        wait = self._wait_while_blocked
        blocker = (
            await wait(self._find_disk_problem)
            or await wait(self._remove_leftovers, MAX_CLEANUP_DELAY_S)
            or await wait(lambda: asyncio.to_thread(etcd_data_dir.claim_data_dir, self._view.spec, self._owner.name))
            or (await wait(self._member.prepare_start, MAX_CLEANUP_DELAY_S) if self._member else None)
            or await wait(self._find_memory_shortage)
            or await wait(lambda: self._devices.find_busy_device(self._view))
            or await wait(lambda: asyncio.to_thread(self._prepare_files))
        )
        self._node_state.record_cleanup(self._name, blocker)

    def _prepare_files(self) -> None:
        directories.prepare_directories(self._view.spec)
        self.extra_arguments = prepare_stack_dumps(self._view.spec)
        self.extra_env = prepare_compile_dir(self._view.spec)

    async def _wait_while_blocked(
        self, find_blocker: FindBlocker, max_delay_s: float = RETRY_DELAY_S
    ) -> Cause | None:
        """Wait until nothing is found that prevents the start. Meanwhile it is shown as the component's cause.

        Return a configuration error at once: it does not disappear by itself.
        """
        cause = self._view.cause
        backoff = Backoff(MIN_CLEANUP_DELAY_S, max_delay_s, jitter=0.5)
        while self._view.state is ComponentState.CLEANING:
            try:
                blocker = await find_blocker()
            except Exception as e:
                blocker = Cause(Reason.INTERNAL_ERROR, f"cannot start: {e!r}; retrying", "", self._name)
                background.report_error(f"{self._name} clean-up", e, "retrying")
            is_permanent = blocker is not None and blocker.reason is Reason.CONFIGURATION
            if self._view.state is ComponentState.CLEANING:
                self._node_state.set_cause(self._name, cause if blocker is None or is_permanent else blocker)
            if blocker is None or is_permanent:
                return blocker
            self._node_state.wake.set()
            await asyncio.sleep(backoff.next_s())
        return None

    async def _find_disk_problem(self) -> Cause | None:
        spec = self._view.spec
        paths = (self._owner.run_dir, spec.log_file.parent, spec.working_dir)
        problem = await asyncio.to_thread(disk.find_unwritable, paths)
        return Cause(Reason.DISK_FULL, f"cannot start: {problem}", "", self._name) if problem else None

    async def _remove_leftovers(self) -> Cause | None:
        names = list_marked_names(view.spec for view in self._node_state.components.values())
        return await component_cleanup.clean_up_component(self._view.spec, self._owner, names, self._count_removed)

    async def _find_memory_shortage(self) -> Cause | None:
        """The memory of an ended worker is free only when its last client has released it."""
        requirement = self._view.spec.required_memory
        previous = self._view.memory
        if requirement is None:
            return None
        status = await asyncio.to_thread(memory.read_available_memory, requirement.huge_pages)
        if status is None:
            return None
        if status.free_bytes < requirement.size_bytes:
            retained = await asyncio.to_thread(memory.find_retained_memory, requirement, self._owner)
            since = previous.insufficient_since if previous is not None else time.monotonic()
            status = replace(status, retained=retained, insufficient_since=since)
        return find_shortage(self._node_state.record_memory(self._name, status))

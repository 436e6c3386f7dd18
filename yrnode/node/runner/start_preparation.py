"""Prepare the start of one component: remove leftovers, and wait until nothing prevents the start."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.model.standby import list_marked_names
from yrnode.node import background
from yrnode.node.runner.kept_port import KeptPort
from yrnode.node.state import NodeState
from yrnode.process import directories
from yrnode.process.cleanup import component_cleanup
from yrnode.process.cleanup.component_cleanup import CountRemoved
from yrnode.process.launch import InstanceOwner
from yrnode.programs.base.checks import disk
from yrnode.programs.base.hooks import LifecycleHooks, StartCondition
from yrnode.util.timing import Backoff

# Between two attempts to clean up, which read all processes of the host.
MIN_CLEANUP_DELAY_S = 0.2
MAX_CLEANUP_DELAY_S = 5.0

InstallFilter = Callable[[ComponentSpec], Awaitable[Cause | None]]


async def prepare_start(
    name: str,
    state: NodeState,
    owner: InstanceOwner,
    hooks: LifecycleHooks,
    count_removed: CountRemoved,
    port: KeptPort,
    install_filter: InstallFilter,
) -> None:
    """Wait for the conditions of every start, and those of the hooks. Only a configuration error ends the waiting."""

    async def remove_leftovers() -> Cause | None:
        if port.fits(state.components[name].spec):
            # The processes of earlier instances finish their requests, and then end by themselves.
            return None
        port.release()
        names = list_marked_names(view.spec for view in state.components.values())
        return await component_cleanup.clean_up_component(state.components[name].spec, owner, names, count_removed)

    def prepare_files() -> None:
        directories.prepare_directories(state.components[name].spec)
        hooks.prepare_files()

    conditions = (
        StartCondition(lambda: _find_disk_problem(state.components[name].spec, owner)),
        StartCondition(remove_leftovers, MAX_CLEANUP_DELAY_S),
        *hooks.list_start_conditions(),
        StartCondition(lambda: install_filter(state.components[name].spec), MAX_CLEANUP_DELAY_S),
        StartCondition(lambda: asyncio.to_thread(prepare_files)),
    )
    for condition in conditions:
        if blocker := await _wait_while_blocked(name, state, condition):
            break
    state.record_cleanup(name, blocker)


async def _wait_while_blocked(name: str, state: NodeState, condition: StartCondition) -> Cause | None:
    """Wait until nothing is found that prevents the start. Meanwhile it is shown as the component's cause.

    Return a configuration error at once: it does not disappear by itself.
    """
    cause = state.components[name].cause
    backoff = Backoff(MIN_CLEANUP_DELAY_S, condition.max_delay_s, jitter=0.5)
    while state.components[name].state is ComponentState.CLEANING:
        try:
            blocker = await condition.find_blocker()
        except Exception as e:
            blocker = Cause(
                Reason.INTERNAL_ERROR,
                Message("cannot start: {!r}; retrying", "无法启动：{!r}；正在重试", e),
                "",
                name,
            )
            background.report_error(f"{name} clean-up", e, "retrying")
        is_permanent = blocker is not None and blocker.reason is Reason.CONFIGURATION
        if state.components[name].state is ComponentState.CLEANING:
            state.set_cause(name, cause if blocker is None or is_permanent else blocker)
        if blocker is None or is_permanent:
            return blocker
        state.wake.set()
        await asyncio.sleep(backoff.next_s())
    return None


async def _find_disk_problem(spec: ComponentSpec, owner: InstanceOwner) -> Cause | None:
    problem = await asyncio.to_thread(disk.find_unwritable, (owner.run_dir, spec.log_file.parent, spec.working_dir))
    return (
        Cause(Reason.DISK_FULL, Message("cannot start: {}", "无法启动：{}", problem), "", spec.name)
        if problem
        else None
    )

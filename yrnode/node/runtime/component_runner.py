"""Run one component: clean up, start, check and stop its instances, or adopt a running one.

The reconcile loop decides on the operations. The runner carries them out in the background, records the results in
NodeState, and wakes the loop, which decides on the next operation. Example: a worker is restarted.

    operation   what the runner does                                           what it records
    stop        stop the checks, end all processes, remove leftovers           fully_stopped
    clean       wait until nothing prevents the start, such as a port in use   cleanup_done, or cleanup_blocker
    start       launch the program, and start its checks                       instance, pid
                run the checks                                                 checks; exit_cause if the process exits
    ready       save that it has been ready, for an adoption

A rank is also removed from the router before it stops. When yrnode is restarted, the components keep running, and the
new runner adopts the instance: it watches the processes and runs the checks as if it had started them.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from yrnode import threads
from yrnode.checks import disk
from yrnode.checks.check_context import CheckContext
from yrnode.cleanup import component_cleanup, etcd_data_dir, memory, shared_memory, stale_files
from yrnode.cleanup.component_cleanup import LeftoverKind
from yrnode.components.compiled_files import prepare_compile_dir
from yrnode.components.exit_causes import create_exit_cause
from yrnode.components.lockstep import works_in_lockstep
from yrnode.components.specs import explain_exit
from yrnode.components.vllm_watchdog import prepare_stack_dumps
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckResult
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.snapshot import ComponentView
from yrnode.model.spec import ComponentSpec
from yrnode.model.standby import list_marked_names
from yrnode.node.etcd.etcd_member import EtcdMembership
from yrnode.node.runtime.devices import DeviceMonitor
from yrnode.node.runtime.prober import Prober
from yrnode.node.state import NodeState
from yrnode.policy import mounts
from yrnode.policy.group.serving import is_stopping_after_failure
from yrnode.policy.memory import find_shortage
from yrnode.process import directories, process_table
from yrnode.process.adoption import adopt_instance
from yrnode.process.exit import ProcessExit
from yrnode.process.instance import SAVE_TIMEOUT_S, Instance
from yrnode.process.instance_output import read_instance_output
from yrnode.process.instance_record import InstanceRecord
from yrnode.process.launch import HandOver, InstanceOwner, LaunchError, create_instance_id, launch_instance

log = logging.getLogger("yrnode.node")

RETRY_DELAY_S = 1.0
EXPLAIN_TIMEOUT_S = 2.0
"""How long decisions wait for the log of an instance that has exited."""
MIN_CLEANUP_DELAY_S, MAX_CLEANUP_DELAY_S = 0.2, 5.0
"""Between two attempts to clean up, which read all processes of the host."""

FindBlocker = Callable[[], Awaitable[Cause | None]]


class ComponentRunner:
    """`turns`, `check_offset_s`: see `scheduling`. `member`: etcd's membership, for etcd. `report_removed`: counts
    removed leftovers, by component, tier and kind; it may be called in a thread. `pre_stop_hook`: called with the
    component's name before a running instance is stopped, and whether it is killed at once."""

    def __init__(
        self,
        name: str,
        node_state: NodeState,
        context: CheckContext,
        owner: InstanceOwner,
        turns: asyncio.Lock,
        check_offset_s: float,
        member: EtcdMembership | None,
        devices: DeviceMonitor,
        report_removed: Callable[[str, str, str, int], None],
        pre_stop_hook: Callable[[str, bool], Awaitable[None]],
        prepare_hand_over: Callable[[ComponentSpec], HandOver | None],
    ) -> None:
        self.name, self._node_state, self.owner, self._member = name, node_state, owner, member
        self._context = context if member is None else member.add_member_clients(context)
        self._turns, self._check_offset_s, self._devices = turns, check_offset_s, devices
        self._report_removed, self._pre_stop_hook = report_removed, pre_stop_hook
        self._prepare_hand_over = prepare_hand_over
        self._extra_arguments: tuple[str, ...] = ()
        self._extra_env: Mapping[str, str] = {}
        self.instance: Instance | None = None
        """The present instance. None once it is being stopped."""
        self._stopping_instance: Instance | None = None
        self._prober: Prober | None = None
        self._operation: asyncio.Task[None] | None = None
        self._saving_ready: asyncio.Task[bool] | None = None
        self._lockstep: Future[bool] = Future()
        self.is_launching = False
        self.explaining_exit: asyncio.Task[None] | None = None
        """Reads the log after an exit, for a limited time. Meanwhile the exit's cause is provisional."""

    @property
    def view(self) -> ComponentView:
        return self._node_state.components[self.name]

    @property
    def watched_pids(self) -> set[int]:
        """The processes whose exit codes the instances read themselves."""
        instances = (self.instance, self._stopping_instance)
        return {pid for instance in instances if instance is not None for pid in instance.watched_pids}

    def start_operation(self, operation: ComponentOperation, values: Mapping[str, str]) -> None:
        """Begin an operation and return. `values` replace placeholders in the command line."""
        match operation:
            case ComponentOperation.CLEAN:
                self._run_in_background(self._clean_up())
            case ComponentOperation.START:
                # The event of the start names the instance.
                self._node_state.record_launch(self.name, create_instance_id(), None, process_table.read_ticks())
                self._run_in_background(self._launch(values))
            case ComponentOperation.MARK_READY:
                self._node_state.reset_checks(self.name)
            case ComponentOperation.STOP:
                self._stopping_instance = self.instance
                self._run_in_background(self._stop(self._operation, self._prober))
                self.instance = self._prober = self._saving_ready = None

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        self._operation = asyncio.create_task(work, name=self.name)
        self._operation.add_done_callback(lambda _: self._node_state.wake.set())

    # Before a start

    async def _clean_up(self) -> None:
        """Remove leftovers, and wait for what the start needs. Only a configuration error ends the waiting."""
        wait = self._wait_while_blocked
        blocker = (
            await wait(self._find_disk_problem)
            or await wait(self._remove_leftovers, MAX_CLEANUP_DELAY_S)
            or await wait(lambda: asyncio.to_thread(self._claim_data_dir))
            or (await wait(self._member.prepare_start, MAX_CLEANUP_DELAY_S) if self._member else None)
            or await wait(self._find_memory_shortage)
            or await wait(lambda: self._devices.find_busy_device(self.view))
            or await wait(lambda: asyncio.to_thread(self._prepare_files))
        )
        self._node_state.record_cleanup(self.name, blocker)

    def _prepare_files(self) -> None:
        directories.prepare_directories(self.view.spec)
        self._extra_arguments = prepare_stack_dumps(self.view.spec)
        self._extra_env = prepare_compile_dir(self.view.spec)

    async def _wait_while_blocked(
        self, find_blocker: FindBlocker, max_delay_s: float = RETRY_DELAY_S
    ) -> Cause | None:
        """Wait until nothing is found that prevents the start. Meanwhile it is shown as the component's cause.

        Return a configuration error at once: it does not disappear by itself.
        """
        cause, delay_s = self.view.cause, MIN_CLEANUP_DELAY_S
        while self.view.state is ComponentState.CLEANING:
            try:
                blocker = await find_blocker()
            except Exception as e:
                blocker = Cause(Reason.INTERNAL_ERROR, f"cannot start: {e!r}; retrying", "", self.name)
                if delay_s == MIN_CLEANUP_DELAY_S:
                    log.exception("%s: clean-up failed", self.name)
            is_permanent = blocker is not None and blocker.reason is Reason.CONFIGURATION
            if self.view.state is ComponentState.CLEANING:
                self._node_state.set_cause(self.name, cause if blocker is None or is_permanent else blocker)
            if blocker is None or is_permanent:
                return blocker
            self._node_state.wake.set()
            await asyncio.sleep(delay_s)
            delay_s = min(1.5 * delay_s, max_delay_s)
        return None

    async def _find_disk_problem(self) -> Cause | None:
        spec = self.view.spec
        paths = (self.owner.run_dir, spec.log_file.parent, spec.working_dir)
        problem = await asyncio.to_thread(disk.find_unwritable, paths)
        return Cause(Reason.DISK_FULL, f"cannot start: {problem}", "", self.name) if problem else None

    async def _remove_leftovers(self) -> Cause | None:
        names = list_marked_names(view.spec for view in self._node_state.components.values())
        return await component_cleanup.clean_up_component(self.view.spec, self.owner, names, self._count_removed)

    async def _find_memory_shortage(self) -> Cause | None:
        """The memory of an ended worker is free only when its last client has released it."""
        requirement, previous = self.view.spec.required_memory, self.view.memory
        if requirement is None:
            return None
        status = await asyncio.to_thread(memory.read_available_memory, requirement.huge_pages)
        if status is None:
            return None
        if status.free_bytes < requirement.size_bytes:
            retained = await asyncio.to_thread(memory.find_retained_memory, requirement, self.owner)
            since = previous.insufficient_since if previous is not None else time.monotonic()
            status = replace(status, retained=retained, insufficient_since=since)
        return find_shortage(self._node_state.record_memory(self.name, status))

    def _claim_data_dir(self) -> Cause | None:
        """Make sure that etcd's data belongs to this node and is not in use."""
        spec = self.view.spec
        if spec.data_dir is None:
            return None
        cluster, node = self.owner.name.split("/", 1)
        if error := etcd_data_dir.find_other_owner(spec.data_dir, cluster, node) or etcd_data_dir.find_shared_use(
            spec
        ):
            return Cause(Reason.CONFIGURATION, f"cannot start: {error}", "", self.name)
        problem = etcd_data_dir.find_unwritable_files(spec.data_dir) or etcd_data_dir.find_lock_holder(spec.data_dir)
        if not problem:
            try:
                etcd_data_dir.write_owner(spec.data_dir, cluster, node)
            except OSError as e:
                problem = f"cannot write {e.filename}: {e.strerror}"
        return Cause(Reason.LEFTOVERS, f"cannot start: {problem}", "", self.name) if problem else None

    # A running instance

    async def _launch(self, values: Mapping[str, str]) -> None:
        view = self.view
        spec = replace(
            view.spec, argv=(*view.spec.argv, *self._extra_arguments), env={**self._extra_env, **view.spec.env}
        )
        if self._member is not None:
            values = {**values, **self._member.argument_values}
        hand_over = self._prepare_hand_over(spec)
        arguments = self.owner, self._handle_exit, values, view.group_generation, view.instance, hand_over
        self.is_launching = True
        try:
            instance, process = await asyncio.to_thread(launch_instance, spec, view.generation, *arguments)
        except LaunchError as e:
            self._record_exit(Cause(e.reason, str(e), "", self.name), time.monotonic())
            return
        except Exception as e:
            log.exception("%s: launch failed", self.name)
            self._record_exit(Cause(Reason.INTERNAL_ERROR, f"cannot start: {e!r}", "", self.name), time.monotonic())
            return
        finally:
            self.is_launching = False
        instance.watch_launched(process)
        self._record_launch(instance)
        if self.view.state is ComponentState.STOPPING:
            self._stopping_instance = instance
        else:
            self._supervise(instance)

    def _record_launch(self, instance: Instance) -> None:
        self._node_state.record_launch(self.name, instance.id, instance.pid, instance.record.started_ticks)

    def adopt_instance(self, record: InstanceRecord) -> Instance | None:
        """Continue with an instance that an earlier yrnode has left running. None if it does not run any more."""
        instance = adopt_instance(self.view.spec, record, self.owner, self._handle_exit)
        if instance is not None:
            self._supervise(instance)
        return instance

    def _supervise(self, instance: Instance) -> None:
        self.instance = instance
        self._lockstep = threads.POOL.submit(works_in_lockstep, instance.spec.argv)
        self._prober = Prober(
            instance, self._context, self._record_result, lambda: self.view.checks, self._turns, self._check_offset_s
        )

    def update_checks(self) -> None:
        """Follow the settings of the checks, which change without a restart."""
        if self._prober is not None:
            self._prober.update_checks(self.view.spec.checks)

    def _record_result(self, instance: str, check: str, result: CheckResult) -> None:
        if self.instance is not None and self.view.pid != self.instance.pid:
            # A launcher has started the main process meanwhile.
            self._record_launch(self.instance)
        if self._node_state.record_result(self.name, instance, check, result, time.monotonic()):
            self._node_state.wake.set()

    def _handle_exit(self, process_exit: ProcessExit) -> None:
        """Record why the instance has exited, unless it is being stopped."""
        exited_at, instance, view = time.monotonic(), self.instance, self.view
        if instance is None or view.exit_cause is not None:
            return
        was_ready, pid = view.ready_at is not None, instance.record.main.pid if instance.record.main else None

        def read_cause() -> Cause:
            lines = read_instance_output(view.spec.log_file, instance.id)
            return explain_exit(view.spec, process_exit, was_ready, lines, pid)

        async def explain() -> None:
            is_read = await threads.wait_until_done(reading, EXPLAIN_TIMEOUT_S)
            self.explaining_exit = None
            if is_read:
                self._record_exit(reading.result(), exited_at)

        self._record_exit(create_exit_cause(process_exit, was_ready, "", self.name), exited_at)
        if not mounts.list_outages(view, self._node_state.create_snapshot(exited_at)):
            reading = threads.POOL.submit(read_cause)
            self.explaining_exit = asyncio.create_task(explain(), name=f"{self.name} exit")

    def _record_exit(self, cause: Cause, at: float) -> None:
        self._node_state.record_exit(self.name, cause, at)
        self._node_state.wake.set()

    def save_ready_at(self, now: float) -> bool:
        """Return False while it is being saved. If that fails, a later yrnode adopts the instance as starting."""
        if self._saving_ready is None and self.instance is not None:
            saving = self.instance.save_record(replace(self.instance.record, ready_at=now))
            self._saving_ready = asyncio.create_task(threads.wait_until_done(saving, SAVE_TIMEOUT_S))
            self._saving_ready.add_done_callback(lambda _: self._node_state.wake.set())
        return self._saving_ready is None or self._saving_ready.done()

    async def save_membership(self) -> None:
        """For etcd: save which cluster the member belongs to."""
        if self._member is not None:
            await self._member.save_membership()

    # Stop

    async def _stop(self, previous: asyncio.Task[None] | None, prober: Prober | None) -> None:
        """End the instance and everything that belongs to it. Never gives up: no other instance may start before."""
        if previous is not None:
            # A clean-up or launch in progress is completed first.
            await asyncio.wait([previous])
        if prober is not None:
            await prober.close()
        if (instance := self._stopping_instance) is not None:
            in_lockstep = self._lockstep.done() and not self._lockstep.exception() and self._lockstep.result()
            must_kill = in_lockstep and is_stopping_after_failure(self.view, self._node_state.groups)
            await self._pre_stop_hook(self.name, must_kill)
            while problem := await self._end_processes(instance, must_kill):
                self._node_state.set_cause(self.name, Cause(Reason.LEFTOVERS, problem, "", self.name))
                self._node_state.wake.set()
                await asyncio.sleep(RETRY_DELAY_S)
            instance.close()
            await asyncio.to_thread(self._remove_instance_leftovers, instance)
        self._stopping_instance = None
        self._node_state.record_full_stop(self.name)

    async def _end_processes(self, instance: Instance, must_kill: bool) -> str:
        """Return why processes remain, or an empty string."""
        try:
            remaining = await (instance.kill() if must_kill else instance.stop(instance.spec.stop_grace_s))
        except Exception as e:
            log.exception("%s: stop failed", self.name)
            return f"cannot be stopped: {e!r}"
        return f"did not end after SIGKILL: {', '.join(map(str, remaining))}" if remaining else ""

    def _remove_instance_leftovers(self, instance: Instance) -> None:
        """Failures are only logged: the clean-up before the next start tries again."""

        def remove_memory() -> None:
            removed = shared_memory.remove_instance_memory(
                self.owner.run_dir, instance.shared_memory, instance.record.started_ticks
            )
            self._count_removed(LeftoverKind.MEMORY, len(removed))

        def remove_files() -> None:
            self._count_removed(LeftoverKind.FILE, stale_files.remove_stale_files(instance.spec.stale_paths))

        for remove in (instance.remove_record, remove_memory, remove_files):
            try:
                remove()
            except Exception as e:
                log.warning("%s: cannot remove a leftover: %s", self.name, e)

    def _count_removed(self, kind: LeftoverKind, count: int) -> None:
        self._report_removed(self.name, self.view.tier.value, kind.value, count)

    async def close(self) -> None:
        """Stop watching the component, which keeps running."""
        if self.is_launching and self._operation is not None:
            self._operation.cancel()
        if self._prober is not None:
            await self._prober.close()
        if self.instance is not None:
            self.instance.close()
        if self._member is not None:
            await self._member.close()


Runners = Mapping[str, ComponentRunner]
"""Those of a node, by component."""

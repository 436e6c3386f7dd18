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

A relay's instances may overlap. A planned restart starts a `Successor` first. After a crash, the `KeptPort` goes to
the next instance, and the remaining processes finish their requests.

An error of yrnode itself is an event at once. A clean-up or stop is then repeated, and a start counts as failed.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.check_result import CheckResult
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.model.succession import Succession
from yrnode.model.text import join_names
from yrnode.node import background
from yrnode.node.runner.cause_search import CauseSearch
from yrnode.node.runner.kept_port import KeptPort
from yrnode.node.runner.prober import Prober
from yrnode.node.runner.start_preparation import InstallFilter, prepare_start
from yrnode.node.runner.successor import Successor
from yrnode.node.state import NodeState
from yrnode.policy.components import routers, successors
from yrnode.policy.components.component import should_run
from yrnode.process import process_table, termination
from yrnode.process.adoption import adopt_instance
from yrnode.process.cleanup import component_cleanup
from yrnode.process.cleanup.component_cleanup import LeftoverKind, remove_instance_leftovers
from yrnode.process.exit import ProcessExit
from yrnode.process.instance import SAVE_TIMEOUT_S, Instance
from yrnode.process.instance_record import InstanceRecord
from yrnode.process.launch import HandOver, InstanceOwner, LaunchError, create_instance_id, launch_instance
from yrnode.process.process_table import ProcessInfo
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.base.exit_causes import create_exit_cause
from yrnode.programs.base.hooks import LifecycleHooks
from yrnode.programs.base.program import UnexpectedExit
from yrnode.util import threads
from yrnode.util.scheduling import spread_offsets

RETRY_DELAY_S = 1.0


@dataclass(frozen=True)
class RunnerContext:
    """What the runners of a node share."""

    node_state: NodeState
    owner: InstanceOwner
    checks: CheckContext
    report_removed: Callable[[str, str, str, int], None]
    """Counts removed leftovers, by component, tier and kind. It may be called in a thread."""
    stop_traffic: Callable[[str, bool], Awaitable[None]]
    """Called before a running instance is stopped, with the component's name and whether it is killed."""
    prepare_hand_over: Callable[[ComponentSpec], HandOver | None]
    """Finds a waiting process that can become the next instance."""
    report_succession: Callable[[ComponentView], None] = lambda _: None
    """Called when a successor serves or has failed."""
    install_filter: InstallFilter = lambda _: asyncio.sleep(0)
    """Called before each start. Returns why the component must wait for the port filter, if it must."""
    check_offsets: Iterator[float] = field(default_factory=spread_offsets)


class ComponentRunner:
    """Carries out the operations on one component. What only its program needs is in `hooks`."""

    def __init__(self, name: str, hooks: LifecycleHooks, context: RunnerContext) -> None:
        self.name = name
        self.hooks = hooks
        self.owner = context.owner
        self._context = context
        self._node_state = context.node_state
        self._check_context = hooks.extend_check_context(context.checks)
        self._check_offset_s = next(context.check_offsets)
        self.instance: Instance | None = None
        """The present instance. None once it is being stopped."""
        self._stopping_instance: Instance | None = None
        self._successor: Successor | None = None
        self._port = KeptPort()
        self._fetching_port: asyncio.Task[None] | None = None
        self._may_have_strays = False
        """After an error, processes may run that no instance knows."""
        self._prober: Prober | None = None
        self._operation: asyncio.Task[None] | None = None
        self._saving_ready: asyncio.Task[None] | None = None
        self.is_launching = False
        self._search = CauseSearch(name, hooks, context.node_state)

    @property
    def view(self) -> ComponentView:
        return self._node_state.components[self.name]

    @property
    def explaining_exit(self) -> asyncio.Task[None] | None:
        """The task that waits a short time for the log after an exit. Meanwhile the exit's cause is provisional."""
        return self._search.explaining_exit

    @property
    def watched_pids(self) -> set[int]:
        """The processes whose exit codes the instances read themselves."""
        instances = (self.instance, self._stopping_instance, self._successor.instance if self._successor else None)
        return {pid for instance in instances if instance is not None for pid in instance.watched_pids}

    def start_operation(self, operation: ComponentOperation, values: Mapping[str, str]) -> None:
        """Begin an operation and return. `values` replace placeholders in the command line."""
        match operation:
            case ComponentOperation.CLEAN:
                prepare = partial(
                    prepare_start,
                    self.name,
                    self._node_state,
                    self.owner,
                    self.hooks,
                    self._count_removed,
                    self._port,
                    self._context.install_filter,
                )
                self._run_in_background("clean-up", prepare)
            case ComponentOperation.START:
                # The event of the start names the instance.
                self._node_state.record_launch(self.name, create_instance_id(), None, process_table.read_ticks())
                self._run_in_background("start", partial(self._start, self.view.spec, values))
            case ComponentOperation.MARK_READY:
                self._node_state.reset_checks(self.name)
                self._keep_port(self.instance)
            case ComponentOperation.START_SUCCESSOR if self.view.succession:
                self._run_in_background("successor", partial(self._replace_instance, self.view.succession))
            case ComponentOperation.FINISH_STOP | ComponentOperation.FAIL if self._port.fits(self.view.spec):
                # The stop began as that of a crash, but no instance follows.
                if operation is ComponentOperation.FAIL or not should_run(self.view, self._create_snapshot()):
                    self._port.release()
                    self._run_in_background("stop", partial(self._stop, self._operation, None))
            case ComponentOperation.STOP:
                cause = self.view.stop_cause
                if cause is not None and cause.is_problem and self.view.ready_at is not None:
                    self._port.release_later()
                else:
                    self._port.release()
                self._stopping_instance = self.instance
                self._run_in_background("stop", partial(self._stop, self._operation, self._prober))
                self.instance = self._prober = self._saving_ready = None

    def _create_snapshot(self) -> Snapshot:
        return self._node_state.create_snapshot(time.monotonic())

    def _run_in_background(self, step: str, work: background.Work) -> None:
        self._operation = background.start_task(f"{self.name} {step}", work, may_end=True)
        self._operation.add_done_callback(lambda _: self._node_state.wake.set())

    # A running instance

    async def _start(self, spec: ComponentSpec, values: Mapping[str, str]) -> None:
        try:
            await self._launch(spec, values)
        except LaunchError as e:
            self._record_exit(Cause(e.reason, str(e), "", self.name), time.monotonic())
        except Exception as e:
            self._fail_instance("start", e)

    def _fail_instance(self, step: str, error: BaseException) -> None:
        """Count an instance that cannot be watched as exited, so that it is stopped and replaced."""
        self._may_have_strays = True
        background.report_error(f"{self.name} {step}", error, Message("stopping {}", "正在停止 {}", self.name))
        if self.view.exit_cause is None:
            cause = Cause(
                Reason.INTERNAL_ERROR,
                Message("cannot run: its {} failed with {!r}", "无法运行：步骤 {} 出错：{!r}", step, error),
                "",
                self.name,
            )
            self._record_exit(cause, time.monotonic())

    async def _launch(self, spec: ComponentSpec, values: Mapping[str, str]) -> None:
        view = self.view
        spec = self.hooks.complete_spec(spec)
        values = {**values, **self.hooks.argument_values}
        hand_over = self._context.prepare_hand_over(spec)
        with self._launching(spec) as stdin:
            instance, process = await asyncio.to_thread(
                launch_instance,
                spec,
                view.generation,
                self.owner,
                self._handle_exit,
                values,
                group_generation=view.group_generation,
                instance_id=view.instance,
                hand_over=hand_over,
                stdin=stdin,
            )
        # Stored first, so that the stop after an error finds it.
        if self.view.state is ComponentState.STOPPING:
            self._stopping_instance = instance
        else:
            self.instance = instance
        instance.watch_launched(process)
        self._record_launch(instance)
        if instance is self.instance:
            self._supervise(instance)

    @contextlib.contextmanager
    def _launching(self, spec: ComponentSpec) -> Iterator[int]:
        """Mark a launch as in progress, and provide its stdin."""
        self.is_launching = True
        try:
            with self._port.open_stdin(spec) as stdin:
                yield stdin
        finally:
            self.is_launching = False

    def _record_launch(self, instance: Instance) -> None:
        self._node_state.record_launch(self.name, instance.id, instance.pid, instance.record.started_ticks)

    def adopt_instance(self, record: InstanceRecord) -> Instance | None:
        """Continue with an instance that an earlier yrnode has left running. None if it does not run any more."""
        try:
            instance = adopt_instance(self.view.spec, record, self.owner, self._handle_exit)
            if instance is not None:
                self._supervise(instance)
        except Exception:
            self._may_have_strays = True
            raise
        self.instance = instance
        return instance

    def continue_adoption(self) -> None:
        """Do for an adopted instance what follows the start of one that is ready."""
        if self.view.state is ComponentState.READY:
            self._keep_port(self.instance)

    def _supervise(self, instance: Instance) -> None:
        instance.on_error = partial(self._fail_instance, "watch")
        self.hooks.observe_instance(instance)
        self._prober = Prober(
            instance,
            self._check_context,
            self._record_result,
            lambda: self.view.checks,
            self._check_offset_s,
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
        try:
            self._explain_exit(process_exit)
        except Exception as e:
            self._fail_instance("watch", e)

    def _explain_exit(self, process_exit: ProcessExit) -> None:
        """Record why the instance has exited, unless it is being stopped."""
        exited_at = time.monotonic()
        instance = self.instance
        view = self.view
        if instance is None or view.exit_cause is not None:
            return
        pid = instance.record.main.pid if instance.record.main else None
        ended = UnexpectedExit(view.spec, process_exit, was_ready=view.ready_at is not None, lines=[], pid=pid)
        self._record_exit(create_exit_cause(ended), exited_at)
        self._search.explain_exit(ended, instance.id, exited_at)

    def _record_exit(self, cause: Cause, at: float) -> None:
        self._port.release_later()
        self._node_state.record_exit(self.name, cause, at)
        self._node_state.wake.set()

    def save_ready_at(self, now: float) -> bool:
        """Return False while it is being saved. If that fails, a later yrnode adopts the instance as starting."""
        if self._saving_ready is None and self.instance is not None:
            self._saving_ready = background.start_once(f"{self.name} record", _save_ready_at(self.instance, now))
            self._saving_ready.add_done_callback(lambda _: self._node_state.wake.set())
        return self._saving_ready is None or self._saving_ready.done()

    # Overlapping instances

    def _keep_port(self, instance: Instance | None) -> None:
        """Fetch the listening socket of an instance that serves, if its program lends one."""
        if instance is None or (directory := instance.spec.instances_dir) is None:
            return

        async def fetch() -> None:
            lends_port = await self._port.fetch(instance.spec, directory / instance.id)
            if instance is not self.instance or self.view.exit_cause is not None:
                self._port.release_later()
            self._node_state.record_lent_port(self.name, instance.id, lends_port)
            self._node_state.wake.set()

        self._node_state.record_lent_port(self.name, instance.id, None)
        self._fetching_port = background.start_once(f"{self.name} port", fetch())

    async def _replace_instance(self, succession: Succession) -> None:
        """Start a successor, and let it take over. A stop of the component ends the attempt."""
        spec = successors.find_spec(self.view, succession.revision, self._create_snapshot()) or self.view.spec
        successor = self._successor = Successor(spec, self.owner, self.hooks)
        try:
            failure = await self._start_successor(successor, succession)
        except LaunchError as e:
            failure = Cause(e.reason, str(e), "", self.name)
        except Exception as e:
            background.report_error(
                f"{self.name} successor", e, Message("keeping the present instance", "保留现有实例")
            )
            failure = Cause(Reason.INTERNAL_ERROR, Message("cannot start: {!r}", "无法启动：{!r}", e), "", self.name)
        if successor.instance is None or successor.instance is not self.instance:
            with background.continue_after_error(f"{self.name} successor"):
                await successor.discard()
        self._successor = None
        if self.instance is not None:
            if failure is not None:
                self._node_state.record_failed_succession(self.name, succession, failure)
            self._context.report_succession(self.view)

    async def _start_successor(self, successor: Successor, succession: Succession) -> Cause | None:
        """Return why the successor has failed, or None if it serves or is not needed any more."""
        earlier, prober, state = self.instance, self._prober, self._node_state
        if earlier is None or prober is None:
            return None
        with self._launching(earlier.spec) as stdin:
            instance = await successor.launch(self.view.generation + 1, stdin)
        failure = await successor.wait_until(
            instance, lambda: instance.id in state.prepared_relays or self.instance is not earlier
        )
        if failure is None and self.instance is earlier:
            await successor.replace_record(instance)
        if failure is not None or self.instance is not earlier:
            return failure
        earlier.close()
        self.instance = instance
        self._record_launch(instance)
        cause = Cause(
            Reason.READY,
            Message(
                "has taken over from instance {}, which finishes its requests",
                "已接替实例 {}，后者正在完成剩余请求",
                earlier.id,
            ),
        )
        state.record_takeover(self.name, succession, cause, time.monotonic())
        self._supervise(instance)
        self.update_checks()
        self._keep_port(instance)
        successor.report_exit_to(self._handle_exit)
        await prober.close()
        await _dismiss(earlier)
        return None

    # Stop

    async def _stop(self, previous: asyncio.Task[None] | None, prober: Prober | None) -> None:
        """End the instance and everything that belongs to it. Never gives up: no other instance may start before."""
        if previous is not None:
            # A clean-up or launch in progress is completed first.
            await asyncio.wait([previous])
        if prober is not None:
            with background.continue_after_error(f"{self.name} checks"):
                await prober.close()
        if (instance := self._stopping_instance) is not None:
            await self._stop_instance(instance)
        self._stopping_instance = None
        # Earlier instances may still be finishing their requests.
        self._may_have_strays |= self.view.spec.instances_dir is not None and not self._port.fits(self.view.spec)
        await self._end_strays()
        self._node_state.record_full_stop(self.name)

    async def _stop_instance(self, instance: Instance) -> None:
        grace_s = routers.choose_stop_grace_s(self.view, self._create_snapshot())
        must_kill = False
        reading = None
        with background.continue_after_error(f"{self.name} log"):
            reading = self._search.complete_fault(instance.id)
        with background.continue_after_error(f"{self.name} pre-stop"):
            must_kill = self.hooks.must_kill()
            await self._context.stop_traffic(self.name, must_kill)
        # The other processes of a relay keep their streams if its first one has exited.
        may_remain = self._port.fits(self.view.spec) and self.view.exit_cause is not None
        if may_remain:
            await _dismiss(instance)
        while not may_remain and (remaining := await self._end_processes(instance, must_kill, grace_s)):
            await self._wait_for_remaining(remaining)
        if reading is not None:
            # The group may start, and so name its culprit, as soon as all ranks have stopped.
            await self._search.wait_for_fault(reading)
        with background.continue_after_error(f"{self.name} leftovers"):
            instance.close()
            if self._port.fits(self.view.spec):
                await asyncio.to_thread(instance.remove_record)
            else:
                await asyncio.to_thread(remove_instance_leftovers, instance, self.owner, self._count_removed)

    async def _end_processes(self, instance: Instance, must_kill: bool, grace_s: float) -> list[ProcessInfo]:
        """Return the processes that remain."""
        try:
            return await (instance.kill(self.hooks.kill_delay_s) if must_kill else instance.stop(grace_s))
        except Exception as e:
            background.report_error(
                f"{self.name} stop", e, Message("killing its processes directly", "直接终止其进程")
            )
        processes = await asyncio.to_thread(instance.list_processes)
        return await termination.end_processes(processes, instance.list_processes, grace_s)

    async def _end_strays(self) -> None:
        spec = replace(self.view.spec, stop_grace_s=routers.choose_stop_grace_s(self.view, self._create_snapshot()))
        end = partial(component_cleanup.end_marked_processes, spec, self.owner, self._count_removed)
        while self._may_have_strays and (remaining := await end()):
            await self._wait_for_remaining(remaining)
        self._may_have_strays = False

    async def _wait_for_remaining(self, processes: list[ProcessInfo]) -> None:
        problem = Message(
            "did not exit after SIGKILL: {}", "在 SIGKILL 后仍未退出：{}", join_names(map(str, processes))
        )
        self._node_state.set_cause(
            self.name, Cause(Reason.LEFTOVERS, problem, "", self.name, variant=Variant.SURVIVOR)
        )
        self._node_state.wake.set()
        await asyncio.sleep(RETRY_DELAY_S)

    def _count_removed(self, kind: LeftoverKind, count: int) -> None:
        self._context.report_removed(self.name, self.view.tier.value, kind.value, count)

    async def close(self) -> None:
        """Stop watching the component, which keeps running."""
        if (self.is_launching or self._successor is not None) and self._operation is not None:
            self._operation.cancel()
        if self._fetching_port is not None:
            self._fetching_port.cancel()
        self._port.release()
        if self._node_state.shutting_down and self._may_have_strays:
            # A component that could not be adopted counts as stopped.
            with background.continue_after_error(f"{self.name} stop"):
                await self._end_strays()
        if self._prober is not None:
            await self._prober.close()
        if self.instance is not None:
            self.instance.close()
        await self._search.close()
        await self.hooks.close()


async def _dismiss(instance: Instance) -> None:
    """Let the processes of a relay stop accepting connections. They finish their requests, and end by themselves."""
    termination.signal_processes(await asyncio.to_thread(instance.list_processes), signal.SIGTERM)


async def _save_ready_at(instance: Instance, now: float) -> None:
    saving = instance.save_record(replace(instance.record, ready_at=now))
    # A check of the node reports a disk that is full.
    with contextlib.suppress(OSError):
        if await threads.wait_until_done(saving, SAVE_TIMEOUT_S):
            saving.result()


Runners = Mapping[str, ComponentRunner]
"""The runners of a node, by component."""

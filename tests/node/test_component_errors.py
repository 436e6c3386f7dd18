"""An exception in any task of a component is an event at once, and no process is left behind."""

import os
import pkgutil
import signal
from dataclasses import replace
from unittest import mock

import pytest

from tests.support.waiting import until
from yrnode.model.cause import Reason
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import ComponentOperation, ComponentState, Tier
from yrnode.model.spec import ComponentSpec
from yrnode.node import background
from yrnode.node.runner.component_runner import ComponentRunner, RunnerContext
from yrnode.node.state import NodeState
from yrnode.process import exit_watcher, instance_record, instance_token
from yrnode.process.launch import InstanceOwner
from yrnode.process.termination import kill_until_gone, signal_processes
from yrnode.programs.base.hooks import HookContext
from yrnode.programs.vllm.lifecycle.hooks import RankHooks
from yrnode.telemetry.events import EventLog

RUNNER = "yrnode.node.runner.component_runner:"
HOOKS = "yrnode.programs.vllm.lifecycle.hooks:"
INSTANCE = "yrnode.process.instance:Instance."
WITH_CHILD = ("sh", "-c", "sleep 300 & wait")
LAUNCHER = ("sh", "-c", "setsid sh -c ': >up; exec sleep 300' & until [ -e up ]; do sleep 0.01; done")


class Component:
    """A real runner and real processes. The test takes the place of the reconcile loop."""

    def __init__(self, directory, monkeypatch):
        self._monkeypatch = monkeypatch
        self.owner = InstanceOwner("c/n0", directory / "state", directory / "run")
        self.owner.state_dir.mkdir()
        self.owner.run_dir.mkdir()
        environment = {"PATH": os.environ["PATH"]}
        spec = ComponentSpec("router", "router", Tier.ROUTER, WITH_CHILD, environment, directory, directory / "log")
        spec = replace(spec, stop_grace_s=0.05)
        self.state = NodeState({"router": ComponentView(spec, ComponentState.STOPPED, 0.0)})
        self.events = EventLog(None)
        self.pre_stop = mock.AsyncMock()
        self.prepare_hand_over = mock.Mock(return_value=None)
        self.runner = self.create_runner()

    def create_runner(self):
        hooks = RankHooks("router", HookContext(self.state, None, "n0", self.owner, self.events))
        context = RunnerContext(self.state, self.owner, None, mock.Mock(), self.pre_stop, self.prepare_hand_over)
        return ComponentRunner("router", hooks, context)

    @property
    def view(self):
        return self.runner.view

    def change_view(self, **fields):
        self.state.components = {"router": replace(self.view, **fields)}

    def inject(self, function, *, after=False, times=None):
        module, _, path = function.partition(":")
        parent, _, name = path.rpartition(".")
        owner = pkgutil.resolve_name(f"{module}:{parent}")
        original = getattr(owner, name)
        calls = []

        def faulty(*arguments, **options):
            calls.append(arguments)
            if times is not None and len(calls) > times:
                return original(*arguments, **options)
            if after:
                original(*arguments, **options)
            raise ZeroDivisionError("injected")

        self._monkeypatch.setattr(owner, name, faulty)

    def operate(self, operation, state):
        background.install_tasks(background.BackgroundTasks(self.events, self.state))
        self.change_view(state=state)
        self.runner.start_operation(operation, {})

    def start(self):
        self.operate(ComponentOperation.START, ComponentState.STARTING)

    async def run(self):
        self.start()
        await until(lambda: len(self.list_processes()) == 2 and self.view.pid)

    async def stop(self):
        self.operate(ComponentOperation.STOP, ComponentState.STOPPING)
        await until(lambda: self.view.fully_stopped)
        assert not self.list_processes()

    def list_processes(self):
        marked = instance_token.scan_marked_processes("c/n0/", self.owner.state_dir)
        return [process for processes in marked.values() for process in processes]

    async def wait_for_report(self):
        await until(lambda: self.events.list_events_after(0))
        event = self.events.list_events_after(0)[0]
        assert (event.type, event.reason) == ("task-failed", Reason.INTERNAL_ERROR.value)
        assert "ZeroDivisionError" in event.message


@pytest.fixture
async def component(tmp_path, monkeypatch):
    monkeypatch.setattr(background, "MIN_DELAY_S", 0.01)
    monkeypatch.setattr(exit_watcher, "POLL_PERIOD_S", 0.01)
    found = Component(tmp_path, monkeypatch)
    yield found
    monkeypatch.undo()
    await found.runner.close()
    kill_until_gone(found.list_processes)


@pytest.mark.parametrize(
    "function",
    [
        "yrnode.programs.base.checks.disk:find_unwritable",
        "yrnode.process.cleanup.component_cleanup:clean_up_component",
        "yrnode.programs.vllm.lifecycle.group_members:DeviceMonitor.find_busy_device",
        HOOKS + "RankHooks.list_start_conditions",
        HOOKS + "prepare_compile_dir",
        "yrnode.process.directories:prepare_directories",
        "yrnode.node.state:NodeState.record_cleanup",
    ],
)
async def test_a_failed_clean_up_is_repeated(component, function):
    component.inject(function, times=1)
    component.operate(ComponentOperation.CLEAN, ComponentState.CLEANING)
    await component.wait_for_report()
    await until(lambda: component.view.cleanup_done)


@pytest.mark.parametrize("after", [False, True])
@pytest.mark.parametrize(
    "function",
    [
        RUNNER + "launch_instance",
        "yrnode.process.launch:_execute",
        "yrnode.process.launch:Instance",
        INSTANCE + "watch_launched",
        "yrnode.process.exit_watcher:open_pidfd",
        RUNNER + "Prober",
        RUNNER + "ComponentRunner._record_launch",
        HOOKS + "RankHooks.complete_spec",
        HOOKS + "RankHooks.observe_instance",
    ],
)
async def test_a_start_with_an_error_fails_and_leaves_nothing(component, function, after):
    component.inject(function, after=after)
    component.start()
    await component.wait_for_report()
    assert component.view.exit_cause.reason is Reason.INTERNAL_ERROR
    await component.stop()


async def test_an_error_of_the_hand_over_fails_the_start(component):
    component.prepare_hand_over.side_effect = ZeroDivisionError
    component.start()
    await component.wait_for_report()
    assert component.view.exit_cause.reason is Reason.INTERNAL_ERROR


async def test_an_error_of_a_start_that_is_already_being_stopped_leaves_nothing(component):
    component.inject(INSTANCE + "watch_launched")
    component.start()
    await component.stop()
    await component.wait_for_report()


@pytest.mark.parametrize("function", [INSTANCE + "_get_main", INSTANCE + "_record_main"])
async def test_an_error_after_the_launcher_fails_the_start(component, function):
    component.change_view(spec=replace(component.view.spec, argv=LAUNCHER, uses_launcher=True))
    component.inject(function)
    component.start()
    await component.wait_for_report()
    assert component.view.exit_cause.reason is Reason.INTERNAL_ERROR
    assert component.list_processes()
    await component.stop()


@pytest.mark.parametrize(
    "function",
    [
        "yrnode.process.exit_watcher:ExitWatcher._reap",
        RUNNER + "create_exit_cause",
        HOOKS + "read_failure_output",
        "yrnode.node.runner.cause_search:explain_exit",
        HOOKS + "works_in_lockstep",
    ],
)
async def test_an_exit_is_noticed_despite_an_error(component, function):
    component.inject(function)
    await component.run()
    os.kill(component.view.pid, signal.SIGKILL)
    await component.wait_for_report()
    await until(lambda: component.view.exit_cause and component.runner.explaining_exit is None)
    await component.stop()


async def test_an_error_while_the_record_is_saved_does_not_prevent_readiness(component):
    await component.run()
    component.inject("yrnode.process.instance_record:InstanceRecord.save")
    await until(lambda: component.runner.save_ready_at(1.0))
    await component.wait_for_report()


async def test_polling_continues_after_errors_which_are_reported_once(component, monkeypatch):
    monkeypatch.setattr(exit_watcher, "open_pidfd", lambda _: None)
    await component.run()
    processes = component.list_processes()
    component.inject("yrnode.process.process_table:is_running", times=5)
    await component.wait_for_report()
    signal_processes(processes, signal.SIGKILL)
    await until(lambda: component.view.exit_cause)
    assert len(component.events.list_events_after(0)) == 1


@pytest.mark.parametrize(
    ("function", "times"),
    [
        (RUNNER + "Prober.close", None),
        (HOOKS + "RankHooks.must_kill", None),
        (INSTANCE + "stop", None),
        (INSTANCE + "record_leftovers", None),
        (INSTANCE + "close", None),
        (INSTANCE + "remove_record", None),
        ("yrnode.process.cleanup.stale_files:remove_stale_files", None),
        (INSTANCE + "list_processes", 3),
        ("yrnode.process.termination:signal_processes", 3),
        ("yrnode.node.state:NodeState.record_full_stop", 1),
    ],
)
async def test_a_stop_completes_despite_an_error(component, function, times):
    await component.run()
    component.inject(function, times=times)
    await component.stop()
    await component.wait_for_report()


async def test_a_stop_completes_despite_an_error_of_its_hook(component):
    await component.run()
    component.pre_stop.side_effect = ZeroDivisionError
    await component.stop()
    await component.wait_for_report()


async def test_a_shutdown_ends_an_instance_that_could_not_be_adopted(component):
    await component.run()
    await component.runner.close()
    component.runner = component.create_runner()
    component.inject(RUNNER + "adopt_instance")
    with pytest.raises(ZeroDivisionError):
        component.runner.adopt_instance(
            instance_record.load_record(instance_record.get_record_path(component.owner.run_dir, "router"))
        )
    component.state.shutting_down = True
    await component.runner.close()
    assert not component.list_processes()

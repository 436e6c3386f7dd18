"""A drill shows what it will restart, injects only faults that fit, and leaves no request behind."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.policy.snapshots import DEATH, ME, TIERS, cluster_state, record, spec
from tests.support.node_state import create_node_state
from tests.support.waiting import scale
from yrnode.features.drill import fault_injector
from yrnode.features.drill.fault_injector import FaultInjector
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.identity import Requester
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.spec import ComponentSpec
from yrnode.node.operator import operator_requests
from yrnode.node.state import NodeState
from yrnode.policy.operator.impact import compute_impact
from yrnode.policy.operator.verbs import resolve_request
from yrnode.process import process_table
from yrnode.process.instance import Instance
from yrnode.telemetry.events import EventLog

RANKS = ["rank/serve/0", "rank/serve/1"]
DECODE = "rank/decode/0"
REQUEST = Cause(Reason.OPERATOR, "requested by an operator")


def create_state(data_dir: Path, restarts_groups: bool = False, replicas: int = 1) -> NodeState:
    """Node n0 with etcd, a worker, a router, two of the five ranks of `serve`, and a rank of `decode`, which restarts
    with it. All are ready. `restarts_groups`: ranks restart with their worker."""
    specs: list[ComponentSpec] = [spec(name) for name in TIERS]
    specs[0] = replace(specs[0], data_dir=data_dir, replicas=replicas)
    specs[1] = replace(specs[1], cache_group="cache", restarts_groups=restarts_groups)
    specs.append(replace(spec("rank/serve/0"), name=DECODE, group="decode"))
    layouts = {
        "serve": GroupLayout((ME, "n1", "n2"), coupled_groups=("decode",), rank_count=5),
        "decode": GroupLayout((ME, "n3"), coupled_groups=("serve",), rank_count=3),
        "cache": GroupLayout((ME, "n1", "n2", "n3")),
    }
    node_state = create_node_state(specs, 0.0, ME, layouts)
    for name in node_state.components:
        set_component(node_state, name, state=ComponentState.READY, instance=f"{name} 1")
    for group in node_state.groups.values():
        node_state.restore_group(replace(group, record=record(n=3)))
    node_state.cluster = cluster_state(node_state.groups["serve"], {}).with_record("decode", record(n=3), 8)
    node_state.cluster_synced = True
    return node_state


def set_component(node_state: NodeState, name: str, **fields: Any) -> None:
    node_state.adopt_component(replace(node_state.components[name], **fields))


@pytest.fixture
def node_state(tmp_path: Path) -> NodeState:
    return create_state(tmp_path / "etcd")


def describe(node_state: NodeState, name: str, target: str) -> dict[str, Any]:
    return fault_injector.describe_drill_impact(node_state, name, target, accepted=False)


def list_restarting(node_state: NodeState, impact: dict[str, Any]) -> set[str]:
    """The components that must have restarted when the drill has passed."""
    return set(node_state.components) - set(impact["untouched"])


def test_a_killed_rank_restarts_its_group_and_the_coupled_one(node_state: NodeState) -> None:
    impact = describe(node_state, "kill", "rank/serve/0")
    assert list_restarting(node_state, impact) == {*RANKS, DECODE}
    assert (impact["groups"], impact["coupled_groups"], impact["ranks"]) == (["serve", "decode"], ["decode"], 8)
    assert impact["nodes"] == [ME, "n1", "n2", "n3"]
    assert impact["detected_by"] == ["rank/serve/0", "serve"]


def test_a_frozen_worker_restarts_alone_or_with_its_ranks(node_state: NodeState, tmp_path: Path) -> None:
    assert list_restarting(node_state, describe(node_state, "freeze", "worker")) == {"worker"}
    node_state = create_state(tmp_path, restarts_groups=True)
    impact = describe(node_state, "freeze", "worker")
    assert list_restarting(node_state, impact) == {"worker", *RANKS, DECODE}
    assert set(impact["groups"]) == {"serve", "decode"}


def test_a_coupled_group_on_other_nodes_restarts_too(tmp_path: Path) -> None:
    node_state = create_state(tmp_path, restarts_groups=True)
    node_state.components = {name: view for name, view in node_state.components.items() if name != DECODE}
    node_state.groups = {name: view for name, view in node_state.groups.items() if name != "decode"}
    for impact in (describe(node_state, "kill", "worker"), describe(node_state, "etcd-empty", "etcd")):
        assert [name for name in impact["groups"] if name != "cache"] == ["serve", "decode"]
        assert impact["coupled_groups"] == ["decode"]
        assert "n3" in impact["nodes"]


def test_workers_restart_only_if_etcd_loses_its_data(node_state: NodeState, tmp_path: Path) -> None:
    impact = describe(node_state, "etcd-down", "etcd")
    assert (list_restarting(node_state, impact), impact["nodes"]) == ({"etcd"}, [ME])
    assert impact["detected_by"] == ["etcd"]
    impact = describe(node_state, "etcd-empty", "etcd")
    assert list_restarting(node_state, impact) == {"etcd", "worker"}
    assert (impact["groups"], impact["nodes"]) == (["cache"], [ME, "n1", "n2", "n3"])
    assert impact["detected_by"] == ["cache"]
    set_component(node_state, "worker", should_run=False, state=ComponentState.STOPPED)
    assert list_restarting(node_state, describe(node_state, "etcd-empty", "etcd")) == {"etcd"}
    node_state = create_state(tmp_path, restarts_groups=True)
    impact = describe(node_state, "etcd-empty", "etcd")
    assert list_restarting(node_state, impact) == {"etcd", "worker", *RANKS, DECODE}


def test_one_of_several_etcd_members_restarts_alone(tmp_path: Path) -> None:
    node_state = create_state(tmp_path, replicas=3)
    impact = describe(node_state, "etcd-empty", "etcd")
    assert (list_restarting(node_state, impact), impact["detected_by"]) == ({"etcd"}, ["etcd"])


class FakeInstance:
    """An instance with one real process."""

    def __init__(self, argv: list[str], of: ComponentSpec) -> None:
        self.child = subprocess.Popen(argv)
        self.pid, self.spec = self.child.pid, of
        self.before_listing: Callable[[], object] = lambda: None

    def list_processes(self) -> list[process_table.ProcessInfo]:
        self.before_listing()
        process = process_table.read_process(self.pid)
        return [] if process is None or process.state in "ZX" else [process]

    def close(self) -> None:
        self.child.kill()
        self.child.wait(scale(30))


class DrillTarget:
    """Drills on a node whose `rank/serve/0` runs a process named like a real engine core."""

    def __init__(self, node_state: NodeState, directory: Path) -> None:
        engine = directory / "VLLM::EngineCore"
        shutil.copy("/bin/sleep", engine)
        self.node_state, self.events = node_state, EventLog(None)
        self.instance = FakeInstance([str(engine), "60"], node_state.components["rank/serve/0"].spec)
        self.injector = FaultInjector(node_state, self.events, self._get_instance)

    def _get_instance(self, name: str) -> Instance | None:
        return self.instance if name == "rank/serve/0" else None  # type: ignore[return-value]

    async def inject(self, name: str, target: str, dry_run: bool = False) -> dict[str, Any]:
        return await self.injector.inject_fault(name, target, Requester("root", "root (uid 0)"), "a test", dry_run)

    def list_events(self) -> list[tuple[str, str]]:
        return [(event.target, event.type.value) for event in self.events.list_events_after(0)]

    async def wait_for_etcd_restart(self) -> None:
        task = self.injector._etcd_restart
        assert task is not None
        await asyncio.wait({task}, timeout=scale(5))
        assert task.done()

    def set_component(self, name: str, **fields: Any) -> None:
        set_component(self.node_state, name, **fields)


@pytest.fixture
def lab(node_state: NodeState, tmp_path: Path) -> Iterator[DrillTarget]:
    found = DrillTarget(node_state, tmp_path)
    yield found
    found.injector.cancel()
    found.instance.close()


async def test_an_injected_fault_emits_an_event_and_does_not_count(lab: DrillTarget) -> None:
    assert "seq" not in await lab.inject("kill", "rank/serve/0", dry_run=True)
    assert (lab.list_events(), lab.instance.child.poll()) == ([], None)
    answer = await lab.inject("kill", "rank/serve/0")
    assert lab.instance.child.wait(scale(30)) == -9
    assert lab.node_state.components["rank/serve/0"].fault_injected
    assert lab.list_events() == [("rank/serve/0", "drill")]
    message = lab.events.list_events_after(0)[0].message
    assert all(part in message for part in ("kill", "root (uid 0)", "a test"))
    assert (answer["seq"], answer["accepted"], lab.node_state.wake.is_set()) == (lab.events.last_seq, True, True)


@pytest.mark.parametrize(
    ("name", "number", "expected"),
    [
        ("kill", signal.SIGKILL, ["main"]),
        ("hang", signal.SIGSTOP, ["engine"]),
        ("freeze", signal.SIGSTOP, ["main", "engine"]),
    ],
)
async def test_which_processes_get_which_signal(
    lab: DrillTarget, monkeypatch: pytest.MonkeyPatch, name: str, number: int, expected: list[str]
) -> None:
    (real,) = lab.instance.list_processes()
    processes = {"main": replace(real, comm="vllm"), "engine": replace(real, pid=2**30, comm="VLLM::EngineCor")}
    monkeypatch.setattr(lab.instance, "list_processes", lambda: list(processes.values()))
    monkeypatch.setattr(fault_injector, "signal_processes", send := Mock(return_value=True))
    await lab.inject(name, "rank/serve/0")
    send.assert_called_once_with([processes[each] for each in expected], number)
    assert lab.node_state.components["rank/serve/0"].fault_injected


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize("target", ["rank/serve/0", "rank/serve/1"])
async def test_after_a_rejected_drill_the_next_failure_counts(lab: DrillTarget, target: str, dry_run: bool) -> None:
    with pytest.raises((RequestRejected, UsageError)):
        await lab.inject("spin", target, dry_run)
    lab.node_state.apply_action(ComponentAction(ComponentOperation.STOP, target, DEATH), 100.0)
    assert lab.node_state.components[target].last_failure is not None
    assert (lab.list_events(), lab.instance.child.poll()) == ([], None)


@pytest.mark.parametrize(("name", "target"), [("etcd-down", "worker"), ("etcd-empty", "worker"), ("hang", "etcd")])
async def test_a_drill_for_another_kind_of_component_is_rejected(lab: DrillTarget, name: str, target: str) -> None:
    with pytest.raises(UsageError, match=target):
        await lab.inject(name, target)
    assert lab.node_state.components[target].should_run


async def test_a_process_that_exits_before_the_signal_is_no_drill(lab: DrillTarget) -> None:
    processes = lab.instance.list_processes()
    lab.instance.close()
    lab.instance.list_processes = lambda: processes  # type: ignore[method-assign]
    with pytest.raises(RequestRejected, match="rank/serve/0"):
        await lab.inject("kill", "rank/serve/0")
    assert (lab.list_events(), lab.node_state.components["rank/serve/0"].fault_injected) == ([], False)


async def test_a_component_that_stops_while_its_processes_are_read_gets_no_signal(lab: DrillTarget) -> None:
    lab.instance.before_listing = lambda: lab.set_component("rank/serve/0", state=ComponentState.STOPPING)
    with pytest.raises(RequestRejected, match="stopping"):
        await lab.inject("kill", "rank/serve/0")
    assert lab.instance.child.poll() is None


async def test_a_kill_of_the_daemon_is_only_recorded(lab: DrillTarget) -> None:
    impact = await lab.inject("daemon-kill", "yrnode", dry_run=True)
    assert (impact["components"], impact["nodes"], lab.list_events()) == ([], [ME], [])
    await lab.inject("daemon-kill", "yrnode")
    assert lab.list_events() == [("yrnode", "drill")]
    assert "root (uid 0)" in lab.events.list_events_after(0)[0].message
    with pytest.raises(UsageError):
        await lab.inject("daemon-kill", "etcd")


@pytest.fixture
def short_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fault_injector, "ETCD_DOWN_S", 0.05)


@pytest.mark.usefixtures("short_outage")
@pytest.mark.parametrize("name", ["etcd-down", "etcd-empty"])
async def test_a_drill_starts_etcd_again(lab: DrillTarget, tmp_path: Path, name: str) -> None:
    node_state, data_dir = lab.node_state, tmp_path / "etcd"
    data_dir.mkdir()
    await lab.inject(name, "etcd")
    assert not node_state.components["etcd"].should_run
    assert operator_requests.list_stop_requests(node_state) == {}, "it would be saved with the next request"
    lab.set_component("etcd", state=ComponentState.STOPPED)
    await lab.wait_for_etcd_restart()
    etcd = node_state.components["etcd"]
    assert (etcd.should_run, etcd.restart_request is not None, etcd.fault_injected) == (True, True, False)
    renamed = [path.name for path in tmp_path.iterdir() if path.name.startswith("etcd.drill-")]
    assert (data_dir.exists(), len(renamed)) == ((True, 0) if name == "etcd-down" else (False, 1))
    messages = [event.message for event in lab.events.list_events_after(0)]
    assert not renamed or any(renamed[0] in message for message in messages)


@pytest.mark.usefixtures("short_outage")
@pytest.mark.parametrize("state", [ComponentState.STOPPING, ComponentState.STOPPED])
async def test_an_operators_stop_during_the_drill_wins(lab: DrillTarget, state: ComponentState) -> None:
    node_state = lab.node_state
    await lab.inject("etcd-down", "etcd")
    lab.set_component("etcd", state=state)
    await asyncio.sleep(0)
    # Otherwise the command would answer that there is nothing to do.
    assert compute_impact(resolve_request("stop", "etcd", node_state.create_snapshot(0.0))).components == ("etcd",)
    operator_requests.apply_request(node_state, "stop", "etcd", REQUEST)
    lab.set_component("etcd", state=ComponentState.STOPPED)
    await lab.wait_for_etcd_restart()
    assert not node_state.components["etcd"].should_run
    assert operator_requests.list_stop_requests(node_state) == {"etcd": REQUEST}
    assert compute_impact(resolve_request("stop", "etcd", node_state.create_snapshot(0.0))).components == ()


@pytest.mark.usefixtures("short_outage")
async def test_after_an_operators_start_during_the_drill_the_data_stays(lab: DrillTarget, tmp_path: Path) -> None:
    (tmp_path / "etcd").mkdir()
    await lab.inject("etcd-empty", "etcd")
    operator_requests.apply_request(lab.node_state, "start", "etcd", REQUEST)
    lab.set_component("etcd", state=ComponentState.STOPPED)
    await lab.wait_for_etcd_restart()
    assert (tmp_path / "etcd").exists()
    assert lab.node_state.components["etcd"].restart_request is REQUEST


@pytest.mark.usefixtures("short_outage")
@pytest.mark.parametrize("cancelled", [True, False])
async def test_a_shutdown_ends_the_drill(lab: DrillTarget, tmp_path: Path, cancelled: bool) -> None:
    """Also if the drill is not cancelled in time."""
    (tmp_path / "etcd").mkdir()
    await lab.inject("etcd-empty", "etcd")
    if cancelled:
        lab.injector.cancel()
    lab.node_state.begin_shutdown(operator_requests.list_stop_requests(lab.node_state))
    for name in lab.node_state.components:
        lab.set_component(name, state=ComponentState.STOPPED)
    await lab.wait_for_etcd_restart()
    assert not lab.node_state.components["etcd"].should_run
    assert (tmp_path / "etcd").exists()
    assert lab.node_state.create_snapshot(0.0).is_fully_stopped
    assert operator_requests.list_stop_requests(lab.node_state) == {}


def test_an_operators_stop_survives_a_shutdown(node_state: NodeState) -> None:
    operator_requests.apply_request(node_state, "stop", "worker", REQUEST)
    node_state.begin_shutdown(operator_requests.list_stop_requests(node_state))
    assert operator_requests.list_stop_requests(node_state) == {"worker": REQUEST}


async def test_if_its_data_cannot_be_renamed_etcd_starts_with_it(
    lab: DrillTarget, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "etcd").mkdir()

    def fail(*_: object) -> None:
        raise OSError(16, os.strerror(16))

    monkeypatch.setattr(os, "rename", fail)
    await lab.inject("etcd-empty", "etcd")
    lab.set_component("etcd", state=ComponentState.STOPPED)
    await lab.wait_for_etcd_restart()
    assert lab.node_state.components["etcd"].should_run
    assert any("Device or resource busy" in event.message for event in lab.events.list_events_after(0))


@pytest.mark.parametrize("fields", [{"should_run": False}, {"restart_request": DEATH}])
async def test_a_drill_on_a_component_that_is_about_to_stop_is_rejected(
    lab: DrillTarget, fields: dict[str, Any]
) -> None:
    """Its state is still ready. Otherwise the drill would replace the operator's request, and start it again."""
    lab.set_component("etcd", **fields)
    with pytest.raises(RequestRejected, match="about to stop"):
        await lab.inject("etcd-down", "etcd")

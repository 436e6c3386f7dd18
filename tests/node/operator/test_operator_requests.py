"""Operators' requests to one node without its processes: accepted or rejected, applied and saved."""

from __future__ import annotations

import json
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.policy.snapshots import DEATH, record, view
from tests.support.waiting import until
from yrnode.config.layout import list_group_backends
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import (
    PROTOCOL_VERSION,
    REQUEST_MARK,
    ClusterState,
    NodeRegistration,
    OperatorCommand,
    RestartRequest,
)
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.escalation import Escalation, EscalationLevel, EscalationReport, EscalationStep
from yrnode.model.facts import Connection, NodeAbsence
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.identity import DaemonIdentity, Requester
from yrnode.model.routing import Desired
from yrnode.node.coordination.group_coordinator import GroupCoordinator
from yrnode.node.daemon.node_handle import NodeHandle
from yrnode.node.operator.operator_requests import apply_request
from yrnode.node.persisted_state import ESCALATION_FILE, PersistedState
from yrnode.node.reporting.peer_traffic import PeerTraffic
from yrnode.node.revisions.installation import follow_revisions, set_current_revision
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.node.routing import draining, routing
from yrnode.node.routing.draining import Draining
from yrnode.node.routing.router_access import RouterAccess
from yrnode.node.warning_events import WarningEvents
from yrnode.policy.cluster import operator_requests as policy
from yrnode.policy.components.component import should_run
from yrnode.policy.routing.backends import evaluate_backends
from yrnode.policy.routing.escalation import Change
from yrnode.process import json_file
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.store.credentials import Credentials
from yrnode.telemetry.events import EventLog

ROOT = Requester("root", "root (uid 0, pid 71: yrnode)")
CLUSTER_FILE = """cluster: lab
nodes: {n0: {address: 192.0.2.9}, n1: {address: 192.0.2.1}}
etcd: {nodes: [n0]}
datasystem: {shared_memory: 512MB}
groups:
  serve: {ranks: {n0: 1, n1: 1}, port: 7100, model: m}
state_dir: ./state
run_dir: ./run
log_dir: ./log
"""


class RequestedNode:
    """The daemon of node n0 with the parts that it needs."""

    def __init__(self, directory: Path, text: str = CLUSTER_FILE) -> None:
        file = directory / "cluster.yaml"
        file.write_text(text)
        local = find_local_config(str(file), "n0")
        library = create_library(local, load_revisions(local), KnownSecrets())
        self.cluster = local.cluster
        self.node_state = library.node_state
        set_current_revision(self.node_state, local.current.id, self.node_state.revisions.rendered)
        follow_revisions(self.node_state, 0.0)
        self.node_state.cluster_synced = True
        # The mock takes the place of ClusterSync and NodeRegistrar.
        self.events, self.coordination = EventLog(None), SimpleNamespace(publish=Mock(), fence_node=AsyncMock())
        coordination, unused = self.coordination, None
        self.groups = GroupCoordinator(
            self.node_state,
            PersistedState(directory / "state"),
            self.events,
            WarningEvents(self.events),
            coordination,  # type: ignore[arg-type]
            coordination,  # type: ignore[arg-type]
        )
        self.draining = Draining(RouterAccess(library, unused), self.groups)  # type: ignore[arg-type]
        self.draining.count_requests = AsyncMock(return_value=0)
        routes = SimpleNamespace(draining=self.draining)
        self.revisions = SimpleNamespace(library=library, validator=SimpleNamespace(create_context=lambda _: None))
        supervisor = SimpleNamespace(
            node_state=self.node_state, groups=self.groups, routing=routes, revisions=self.revisions
        )
        peers = PeerTraffic("n0", unused, Credentials())  # type: ignore[arg-type]
        identity = DaemonIdentity("n0", "lab", "1", 0.0)
        self.node = NodeHandle(identity, self.events, unused, supervisor, unused, unused, peers, unused)

    async def request(self, verb: str, target: str, dry_run: bool = False) -> dict[str, Any]:
        return await self.node.request_control(verb, target, ROOT, "", dry_run)

    async def drain(self, dry_run: bool = False) -> dict[str, Any]:
        return await self.node.request_drain("n0", ROOT, "", 5.0, dry_run)

    def list_events(self) -> list[str]:
        return [event.type.value for event in self.events.list_events_after(0)]


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[RequestedNode]:
    found = RequestedNode(tmp_path)
    yield found
    await found.draining.close()


def prevent_saving(directory: Path) -> Path:
    """A directory takes the place of the temporary file."""
    blocker = directory / "state/.operator-requests.json.new"
    blocker.mkdir(parents=True)
    return blocker


async def test_a_fence_that_etcd_has_not_confirmed_is_rejected_and_can_be_repeated(lab: RequestedNode) -> None:
    lab.coordination.fence_node.side_effect = RequestRejected("fence n1: etcd did not confirm the write")
    with pytest.raises(RequestRejected, match="fence n1: "):
        await lab.request("fence", "n1")
    assert lab.list_events() == []
    lab.coordination.fence_node.side_effect = None
    assert (await lab.request("fence", "n1"))["accepted"] is True
    assert (lab.list_events(), lab.coordination.fence_node.await_args.args[0]) == (["operator-fence"], "n1")


async def test_only_a_known_node_that_does_not_run_can_be_fenced(lab: RequestedNode) -> None:
    for node in ("n7", "n0"):
        with pytest.raises(UsageError, match=node):
            await lab.request("fence", node)
    lab.node_state.cluster = replace(ClusterState(), nodes={"n1": NodeRegistration("running")})
    with pytest.raises(RequestRejected, match="n1"):
        await lab.request("fence", "n1")
    assert lab.coordination.fence_node.await_args_list == []


@pytest.mark.parametrize(("etcd_available", "reason"), [(False, "etcd"), (True, "still starting")])
async def test_no_node_can_be_fenced_before_the_cluster_state_is_known(
    lab: RequestedNode, etcd_available: bool, reason: str
) -> None:
    lab.node_state.cluster_synced, lab.node_state.etcd_available = False, etcd_available
    lab.node_state.cluster = replace(ClusterState(), nodes={"n1": NodeRegistration("from before the outage")})
    with pytest.raises(RequestRejected, match=reason):
        await lab.request("fence", "n1")
    assert lab.list_events() == []


@pytest.mark.parametrize(("verb", "target"), [("stop", "worker"), ("stop", "serve"), ("pause", "all")])
async def test_a_request_that_cannot_be_saved_applies_and_is_saved_later(
    lab: RequestedNode, tmp_path: Path, verb: str, target: str
) -> None:
    blocker = prevent_saving(tmp_path)
    answer = await lab.request(verb, target)
    assert answer["accepted"] is True
    assert blocker.name in answer["save_error"]
    node_state = lab.node_state
    is_applied = {
        "worker": lambda: not node_state.components["worker"].should_run,
        "serve": lambda: not node_state.groups["serve"].should_run,
        "all": lambda: node_state.operator_requests["all"].paused,
    }
    assert is_applied[target]()
    await until(lambda: lab.list_events() == [f"operator-{verb}", "action-failed"])
    lab.groups.retry_save(0.0)
    blocker.rmdir()
    lab.groups.retry_save(float("inf"))
    await until((tmp_path / "state/operator-requests.json").exists)
    saved = json.loads((tmp_path / "state/operator-requests.json").read_text())
    assert target in {**saved["stopped_components"], **saved["operator_requests"]}
    assert (await lab.request("start", "worker"))["save_error"] == ""


async def test_an_escalation_step_is_published_only_after_it_is_saved(
    lab: RequestedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = EscalationStep(EscalationLevel.ROUTER, DEATH)
    changes = iter([Change(Escalation(steps=(step,)))])
    reports: list[EscalationReport] = []
    monkeypatch.setattr(routing, "decide_change", lambda snapshot: next(changes, None))
    monkeypatch.setattr(lab.groups.registrar, "publish_escalation", reports.append, raising=False)
    blocker = tmp_path / "state" / ESCALATION_FILE
    blocker.mkdir(parents=True)
    snapshot = replace(lab.node_state.create_snapshot(0.0), components={"router": view("router")}, groups={})
    tracker = routing.EscalationTracker(lab.groups)

    def publish() -> EscalationStep | None:
        tracker.follow_test(snapshot)
        return reports[-1].step

    assert publish() is None
    await until(lambda: lab.list_events() == ["action-failed"])
    assert publish() is None
    blocker.rmdir()
    lab.groups.retry_save(float("inf"))
    await until(lambda: publish() == step)
    assert blocker.is_file()


async def test_a_start_waits_until_it_is_saved(lab: RequestedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    thawed, write = threading.Event(), json_file.write_json
    monkeypatch.setattr(json_file, "write_json", lambda *args: (thawed.wait(), write(*args)))
    assert [lab.groups.record_start("serve") for _ in range(2)] == [False, False]
    thawed.set()
    await until(lab.node_state.wake.is_set)
    assert lab.groups.record_start("serve")
    assert lab.groups.persisted_state.load_group(lab.node_state.groups["serve"]).started_generation == 1


async def test_a_drain_that_cannot_be_saved_applies(lab: RequestedNode, tmp_path: Path) -> None:
    blocker = prevent_saving(tmp_path)
    assert blocker.name in (await lab.drain())["save_error"]
    assert lab.node_state.operator_requests["n0"].drain_s == 5.0


@pytest.mark.parametrize(
    ("targets", "has_command", "waits"),
    [(["all"], True, True), (["serve", "other"], True, False), (["serve", "other"], False, True)],
    ids=["one command", "two with the same text", "an earlier version"],
)
async def test_the_groups_of_one_command_drain_together(tmp_path, monkeypatch, targets, has_command, waits) -> None:
    other = "  other: {ranks: {n0: 1}, devices: {n0: [1]}, port: 7200, model: m}\n"
    lab = RequestedNode(tmp_path, CLUSTER_FILE.replace("state_dir:", f"{other}state_dir:"))
    await lab.draining.close()
    monkeypatch.setattr("yrnode.policy.operator.impact.may_serve", lambda *_: True)
    for target in targets:
        command = OperatorCommand("stop") if has_command else None
        apply_request(lab.node_state, "stop", target, Cause(Reason.OPERATOR, "stop requested"), 5.0, command)
    groups = {drain.target: set(drain.groups) for drain in lab.draining._list_drains()}
    assert groups == {name: {"serve", "other"} if waits else {name} for name in ("serve", "other")}


@pytest.mark.parametrize(("target", "stopped"), [("n0", "n0"), ("local", "n0"), ("serve", "serve"), ("", "n0")])
async def test_a_stop_or_drain_outlasts_the_stop_of_deploy(lab: RequestedNode, target: str, stopped: str) -> None:
    await lab.node.request_control("stop", "n0", ROOT, REQUEST_MARK, False)
    assert list(lab.node_state.deploy_stops) == ["n0"]
    answer = await (lab.request("stop", target) if target else lab.drain())
    # Without components the command sends no request, and without the event a drain never returns.
    assert "rank/serve/0" in answer["components"]
    assert target or lab.list_events()[-1] == "drained"
    request = lab.node_state.operator_requests[stopped]
    assert (request.should_run, request.is_deploy_stop) == (False, False)


@pytest.mark.parametrize("target", ["n0", "all"])
async def test_a_stop_of_a_node_or_of_all_leaves_etcd_and_the_worker(lab: RequestedNode, target: str) -> None:
    await lab.request("stop", target)
    s = lab.node_state.create_snapshot(0.0)
    assert {name for name, component in s.components.items() if should_run(component, s)} == {"etcd", "worker"}


async def test_deploy_does_not_take_over_the_drain_of_an_operator(lab: RequestedNode) -> None:
    await lab.node.request_drain("n0", ROOT, "new fans", 5.0, False)
    await lab.node.request_drain("n0", ROOT, REQUEST_MARK, 5.0, False)
    await lab.node.request_control("stop", "n0", ROOT, REQUEST_MARK, False)
    assert lab.node_state.deploy_stops == {}
    assert "new fans" in lab.node_state.operator_requests["n0"].reason


async def test_the_stop_after_a_drain_keeps_its_reason(lab: RequestedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def count_requests(*_: object) -> int:
        return 0

    monkeypatch.setattr(draining, "count_unfinished_requests", count_requests)
    await lab.node.request_drain("n0", ROOT, "new fans", 5.0, False)
    for _ in range(10):
        await lab.draining._continue_drains()
    request = lab.node_state.operator_requests["n0"]
    assert (request.should_run, lab.list_events()[-1]) == (False, "drained")
    assert "new fans" in request.reason


@pytest.mark.parametrize(("connection", "unfinished"), [(Connection.NO_ANSWER, 0), (Connection.ACCEPTED, None)])
async def test_a_drain_does_not_wait_for_the_ranks_of_a_lost_node(
    lab: RequestedNode, connection: Connection, unfinished: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def count_requests(_: object, url: str, timeout_s: float) -> int | None:
        return 0 if lab.cluster.nodes["n0"].address in url else None

    monkeypatch.setattr(draining, "count_unfinished_requests", count_requests)
    lab.node_state.absent_nodes = {"n1": NodeAbsence(0.0, connection=connection)}
    status = await lab.draining._poll_ranks(draining.Drain("n0", 1, ("serve",), 5.0))
    assert status.unfinished_requests == unfinished


async def test_no_request_is_accepted_while_nodes_run_different_protocol_versions(lab: RequestedNode) -> None:
    newer = NodeRegistration("newer", protocol_version=PROTOCOL_VERSION + 1)
    lab.node_state.cluster = replace(ClusterState(), nodes={"n1": newer})
    for dry_run in (True, False):
        with pytest.raises(RequestRejected, match=r"^drain n0: .*protocol"):
            await lab.drain(dry_run)
        with pytest.raises(RequestRejected, match=r"^stop n0: .*protocol"):
            await lab.request("stop", "n0", dry_run)
    assert (lab.node_state.operator_requests, lab.list_events()) == ({}, [])


async def test_no_request_is_accepted_during_a_shutdown(lab: RequestedNode) -> None:
    lab.node_state.shutting_down = True
    with pytest.raises(RequestRejected, match="shutting down"):
        await lab.request("stop", "worker")
    with pytest.raises(RequestRejected, match="shutting down"):
        await lab.drain()


@pytest.mark.parametrize(("verb", "target"), [("restart", "n1"), ("pause", "n0"), ("resume", "n0")])
async def test_a_node_cannot_be_restarted_or_paused_as_a_whole(lab: RequestedNode, verb: str, target: str) -> None:
    with pytest.raises(UsageError, match=rf"^{verb} {target}: .*serve$"):
        await lab.request(verb, target)


@pytest.mark.parametrize(
    ("verb", "includes_nodes"),
    [("restart", False), ("pause", False), ("resume", False), ("start", True), ("stop", True)],
)
async def test_the_error_for_an_unknown_target_lists_the_possible_ones(
    lab: RequestedNode, verb: str, includes_nodes: bool
) -> None:
    with pytest.raises(UsageError, match="'n7'") as error:
        await lab.request(verb, "n7")
    assert str(error.value).endswith(", n0, n1") is includes_nodes
    assert "all, cache, serve, etcd, " in str(error.value)


async def test_a_pause_names_the_nodes_that_have_not_accepted_it(lab: RequestedNode) -> None:
    accepted = NodeRegistration("n0", accepted_requests={"all": 1})
    lab.node_state.cluster = replace(ClusterState(), nodes={"n0": accepted})
    assert (await lab.request("pause", "all"))["unconfirmed_nodes"] == ["n1"]


@pytest.fixture
async def serving(tmp_path: Path) -> RequestedNode:
    """Generation 3 of `serve` and of the coupled group `far`, which runs on n1 alone, are ready."""
    far = "  far: {ranks: {n1: 1}, port: 7200, model: m, devices: {n1: [1]}, restart_with: [serve]}\nstate_dir"
    lab = RequestedNode(tmp_path, CLUSTER_FILE.replace("state_dir", far))
    await lab.draining.close()
    cluster = ClusterState()
    for group, node in (("serve", "n0"), ("serve", "n1"), ("far", "n1")):
        cluster = cluster.with_record(group, record(n=3), 1).with_phase_report(
            group, node, PhaseReport(3, Phase.READY)
        )
    lab.node_state.cluster, lab.node_state.etcd_available = cluster, True
    lab.node_state.restore_group(replace(lab.node_state.groups["serve"], record=record(n=3)))
    return lab


@pytest.mark.parametrize(
    ("requests", "paused", "stopped", "advice"),
    [
        ("pause serve, pause far, pause worker, resume all", "", "", ""),
        ("pause all, pause serve, resume serve", "all", "", "resume all"),
        ("pause far, pause serve, resume serve", "far", "", ""),
        ("pause cache, resume worker", "cache", "", "resume cache"),
        ("pause rank/serve/0", "serve", "", ""),
        ("pause serve, resume rank/serve/0", "", "", ""),
        ("pause all, restart worker", "all", "", ""),
        ("stop serve, pause serve, start serve", "serve", "", "resume serve"),
        ("stop n1, start serve", "", "n1", "start n1"),
        ("stop n0, start serve", "", "", ""),
        ("stop n1, stop far, start n1", "", "far", "start far"),
        ("stop worker, restart serve", "", "", "start worker"),
        ("stop all", "", "serve far", ""),
        ("stop all, stop n1, start all", "", "", ""),
        ("stop local", "", "n0", ""),
        ("stop local, start local", "", "", ""),
    ],
)
async def test_a_request_has_its_effect_or_names_what_prevents_it(
    serving: RequestedNode, requests: str, paused: str, stopped: str, advice: str
) -> None:
    answers = [await serving.request(*request.split()) for request in requests.split(", ")]
    saved = serving.node_state.operator_requests
    assert [target for target in saved if saved[target].paused] == paused.split()
    assert [target for target in saved if not saved[target].should_run] == stopped.split()
    assert ", ".join(line.partition("yrnode ")[2] for line in answers[-1]["obstacles"]) == advice


@pytest.mark.parametrize(
    ("paused", "target"), [("all", "serve"), ("serve", "local"), ("far", "all"), ("all", "cache")]
)
async def test_a_paused_group_cannot_be_restarted(serving: RequestedNode, paused: str, target: str) -> None:
    await serving.request("pause", paused)
    with pytest.raises(RequestRejected, match=f"yrnode resume {paused}"):
        await serving.request("restart", target)


async def test_a_component_of_another_node_is_answered_with_that_node(lab: RequestedNode) -> None:
    for verb in ("start", "stop", "restart", "pause", "resume"):
        with pytest.raises(UsageError, match="on n1"):
            await lab.request(verb, "rank/serve/1")


async def test_only_the_event_of_a_request_has_the_full_identity(lab: RequestedNode) -> None:
    await lab.request("stop", "serve")
    assert lab.node_state.operator_requests["serve"].reason.endswith("root on n0")
    assert ROOT.identity in lab.events.list_events_after(0)[-1].message


@pytest.mark.parametrize(
    ("verb", "target", "drained"),
    [
        ("stop", "serve", {"serve"}),
        ("stop", "all", {"serve"}),
        ("stop", "n0", {"n0"}),
        ("restart", "serve", {"serve"}),
        ("restart", "local", {"serve"}),
    ],
)
async def test_a_stop_or_restart_takes_effect_when_the_requests_have_finished(
    serving: RequestedNode, monkeypatch: pytest.MonkeyPatch, verb: str, target: str, drained: set[str]
) -> None:
    state = serving.node_state
    monkeypatch.setattr(draining, "count_unfinished_requests", count := AsyncMock(return_value=1))
    if verb == "stop":
        serving.draining.count_requests.return_value = 1
        assert (await serving.request(verb, target, dry_run=True))["unfinished_requests"] == 1
    answer = await serving.node.request_control(verb, target, ROOT, "", False, 60.0)
    assert "serve" in answer["drained_groups"]
    for count.return_value, has_finished in ((1, False), (0, True)):
        for _ in range(10):
            await serving.draining._continue_drains()
        events = serving.events.list_events_after(0)
        assert {event.target for event in events if event.type.value == "drained"} == (
            drained if has_finished else set()
        )
        is_stopped = any(not request.should_run for request in state.operator_requests.values())
        is_restarting = state.groups["serve"].restart_request is not None
        assert (is_stopped, is_restarting) == (has_finished and verb == "stop", has_finished and verb == "restart")


@pytest.mark.parametrize("end", ["next generation", "etcd away", "pause"])
async def test_a_coupled_group_leaves_the_router_only_while_the_restart_can_begin(
    serving: RequestedNode, end: str
) -> None:
    node_state, (backend,) = serving.node_state, list_group_backends(serving.cluster, "far")

    def get_desired() -> Desired:
        return evaluate_backends([backend], node_state.create_snapshot(0.0))[backend.url].state

    await serving.node.request_control("restart", "serve", ROOT, "", False, 60.0)
    assert (get_desired(), node_state.groups["serve"].restart_request) == (Desired.ABSENT, None)
    if end == "next generation":
        node_state.restore_group(replace(node_state.groups["serve"], record=record(n=4)))
    elif end == "etcd away":
        node_state.cluster_synced = False
    else:
        await serving.request("pause", "serve")
    assert get_desired() is Desired.PRESENT


@pytest.mark.parametrize(
    ("requested_on", "registered", "chosen"), [("n1", "n0 n1", "n1"), ("n1", "n0", "n0"), ("n2", "n1 n2", "n1")]
)
async def test_one_running_node_of_a_group_drains_it(
    lab: RequestedNode, requested_on: str, registered: str, chosen: str
) -> None:
    lab.node_state.cluster = ClusterState(nodes=dict.fromkeys(registered.split(), NodeRegistration("id")))
    snapshot, restart = lab.node_state.create_snapshot(0.0), RestartRequest(3, 60.0, node=requested_on)
    assert policy.choose_draining_node(snapshot.groups["serve"], restart.node, snapshot) == chosen

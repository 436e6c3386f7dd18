"""The backends of the router, one reconcile at a time, with a fake router and without processes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.node_state import create_node_state
from tests.support.waiting import scale
from yrnode.config.layout import list_backends
from yrnode.config.load import load_cluster
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import Backend, Desired, DesiredBackend, RouterStatus
from yrnode.node import background
from yrnode.node.routing import router_reconciler, routing
from yrnode.node.routing.router_reconciler import ObservedBackends, RouterReconciler
from yrnode.policy.routing.backends import Operation
from yrnode.programs import specs
from yrnode.programs.router.router_api import RouterBusy, RouterError
from yrnode.telemetry.events import EventLog

pytestmark = pytest.mark.virtual_time

CLUSTER_FILE = """
cluster: c
nodes: {n0: {address: 127.0.0.1}}
groups:
  p: {ranks: {n0: 1}, model: m, port: 6600}
  d: {ranks: {n0: 1}, model: m, port: 6700, devices: {n0: [1]}}
router: {node: n0, port: 8000, kind: vllm-router, prefill: p, decode: d}
"""
P, D = "http://127.0.0.1:6600", "http://127.0.0.1:6700"
PRESENT, ABSENT, UNCHANGED = Desired


class FakeRouter:
    """`backends`: what it lists. `keeps_removed`: it lists removed backends. `ignores_new`: it adds none. `error`: it
    rejects all requests. `requests`: the changes since the last reconcile. `pending_adds`: by URL, what an add waits
    for."""

    def __init__(self) -> None:
        self.backends: set[str] = set()
        self.keeps_removed = self.ignores_new = False
        self.error = ""
        self.requests: list[str] = []
        self.pending_adds: dict[str, asyncio.Future[None]] = {}

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        await self._answer()
        return frozenset(self.backends)

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        self.requests.append(f"+{backend.group}")
        await self._answer()
        if backend.url in self.pending_adds:
            await self.pending_adds[backend.url]
        if not self.ignores_new:
            self.backends.add(backend.url)

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        self.requests.append(f"-{backend.group}")
        await self._answer()
        if not self.keeps_removed:
            self.backends.discard(backend.url)

    def delay_add(self, url: str) -> asyncio.Future[None]:
        self.pending_adds[url] = asyncio.get_running_loop().create_future()
        return self.pending_adds[url]

    async def _answer(self) -> None:
        await asyncio.sleep(0)
        if self.error:
            raise RouterError(self.error)


class RoutingNode:
    def __init__(self, directory: Path) -> None:
        file = directory / "cluster.yaml"
        file.write_text(CLUSTER_FILE)
        self.cluster = load_cluster(file)
        self.router = FakeRouter()
        host = specs.create_host(self.cluster, "n0", {"PATH": "/bin"})
        self.node_state = create_node_state(specs.build_specs(host), 0.0, "n0")
        self.events = EventLog(directory / "events.jsonl")
        self.access: Any = SimpleNamespace(
            cluster=self.cluster,
            clients={"n0": self.router},
            backends=list_backends(self.cluster),
            former_backends={},
            manages_backends=True,
        )
        self.reconciler = RouterReconciler(self.node_state, self.access, self.events)

    def set_component(self, name: str, **fields: Any) -> None:
        self.node_state.adopt_component(replace(self.node_state.components[name], **fields))

    def start_router(self, instance: str, state: ComponentState = ComponentState.READY) -> None:
        self.set_component("router", state=state, instance=instance, ready_at=1.0)

    def set_desired(self, **desired: DesiredBackend) -> None:
        urls = {"p": P, "d": D}
        backends = {urls[name]: backend for name, backend in desired.items()}
        self.reconciler._set_desired_backends({**self.reconciler._desired, **backends})

    async def reconcile(self, **desired: Desired) -> str:
        """The changes that were requested of the router. `p`, `d`: their desired states from now on."""
        self.set_desired(**{name: DesiredBackend(value, f"is {value.value}") for name, value in desired.items()})
        await asyncio.wait_for(self.reconciler._reconcile(), scale(5))
        requests, self.router.requests = sorted(self.router.requests), []
        return " ".join(requests)

    def list_events(self) -> list[str]:
        return [f"{event.type.value} {event.target}" for event in self.events.list_events_after(0)]

    def get_last_message(self) -> str:
        return self.events.list_events_after(0)[-1].message

    @property
    def status(self) -> RouterStatus:
        assert self.node_state.router is not None
        return self.node_state.router

    def get_states(self) -> dict[str, str]:
        return {
            status.backend.group: "serving" if status.serving else "draining" if status.listed else "absent"
            for status in self.status.backends.values()
        }


@pytest.fixture
def lab(tmp_path: Path) -> RoutingNode:
    return RoutingNode(tmp_path)


@pytest.fixture
async def serving_lab(lab: RoutingNode) -> RoutingNode:
    """With both backends in the router."""
    lab.start_router("i1")
    await lab.reconcile(p=PRESENT, d=PRESENT)
    await lab.reconcile()
    return lab


async def test_backends_are_added_and_removed(lab: RoutingNode) -> None:
    assert await lab.reconcile(p=PRESENT, d=ABSENT) == ""
    assert "stopped" in lab.status.error
    lab.start_router("i1", ComponentState.STARTING)
    assert await lab.reconcile() == "+p"
    assert await lab.reconcile(d=PRESENT) == "+d"
    assert await lab.reconcile(p=ABSENT) == "-p"
    assert await lab.reconcile(p=ABSENT) == ""
    assert lab.list_events() == ["backend-added rank/p/0", "backend-added rank/d/0", "backend-removed rank/p/0"]
    assert lab.get_states() == {"p": "absent", "d": "serving"}


async def test_many_ranks_of_one_group_have_one_event(lab: RoutingNode) -> None:
    first = lab.access.backends[0]
    lab.access.backends = [replace(first, rank=f"rank/p/{n}", url=f"http://p:{6600 + n}") for n in range(16)]
    lab.start_router("i1")
    for state in (PRESENT, ABSENT):
        lab.reconciler._set_desired_backends({each.url: DesiredBackend(state, "") for each in lab.access.backends})
        await lab.reconcile()
        await lab.reconcile()
    assert lab.list_events() == ["backend-added p", "backend-removed p"]
    assert lab.events.list_events_after(0)[0].detail.endswith("rank/p/6, and 9 more")


async def test_the_first_reason_explains_a_removal(serving_lab: RoutingNode) -> None:
    lab = serving_lab
    for reason in ("was killed by SIGKILL", "is starting"):
        lab.set_desired(p=DesiredBackend(ABSENT, reason))
    assert await lab.reconcile() == "-p"
    await lab.reconcile()
    assert "SIGKILL" in lab.get_last_message()
    assert await lab.reconcile(p=PRESENT) == "+p"
    await lab.reconcile()
    lab.set_desired(p=DesiredBackend(ABSENT, "is about to stop"))
    await lab.reconcile()
    await lab.reconcile()
    assert "is about to stop" in lab.get_last_message()


async def test_a_foreign_backend_is_removed_each_time_and_shown_until_the_router_restarts(lab: RoutingNode) -> None:
    foreign = "http://10.9.9.9:1"
    lab.start_router("i1")
    for _ in range(2):
        lab.router.backends.add(foreign)
        await lab.reconcile(p=PRESENT, d=ABSENT)
        assert await lab.reconcile() == ""
        assert lab.router.backends == {P}
        assert lab.status.unknown_backends == (foreign,)
    lab.start_router("i2")
    await lab.reconcile()
    assert lab.status.unknown_backends == ()


async def test_many_foreign_backends_are_all_removed(serving_lab: RoutingNode) -> None:
    own = set(serving_lab.router.backends)
    serving_lab.router.backends |= {f"http://10.9.9.9:{port}" for port in range(1, 51)}
    for _ in range(3):
        await serving_lab.reconcile()
    assert serving_lab.router.backends == own
    assert len(serving_lab.status.unknown_backends) == router_reconciler.MAX_FOREIGN_BACKENDS


async def test_a_backend_of_a_forgotten_revision_is_not_foreign_while_it_drains(serving_lab: RoutingNode) -> None:
    serving_lab.router.keeps_removed = True
    assert await serving_lab.reconcile(d=ABSENT) == "-d"
    serving_lab.access.backends = [backend for backend in serving_lab.access.backends if backend.url != D]
    assert await serving_lab.reconcile() == ""
    assert serving_lab.status.unknown_backends == ()


async def test_a_backend_that_its_own_node_has_removed_is_added_again_only_later(
    serving_lab: RoutingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = serving_lab
    lab.router.backends.discard(D)
    assert await lab.reconcile() == ""
    assert lab.list_events()[-1] == "backend-removed rank/d/0"
    monkeypatch.setattr("yrnode.policy.routing.backends.READD_DELAY_S", 0.0)
    assert await lab.reconcile() == "+d"


async def test_a_backend_that_was_removed_for_a_known_reason_is_added_again_at_once(serving_lab: RoutingNode) -> None:
    serving_lab.router.backends.discard(D)
    assert await serving_lab.reconcile(d=ABSENT) == ""
    assert await serving_lab.reconcile(d=PRESENT) == "+d"


async def test_a_restarted_router_gets_the_desired_and_the_previous_backends(serving_lab: RoutingNode) -> None:
    lab = serving_lab
    lab.router.backends = set()
    lab.start_router("i2")
    assert await lab.reconcile(p=UNCHANGED, d=PRESENT) == "+d +p"
    await lab.reconcile()
    assert lab.list_events()[2:] == ["backend-added rank/p/0", "backend-added rank/d/0"]
    # The sample proxy starts with all backends.
    await lab.reconcile(p=ABSENT)
    await lab.reconcile(p=UNCHANGED)
    lab.router.backends = {P, D}
    lab.start_router("i3")
    assert await lab.reconcile() == "-p"


async def test_an_adopted_router_keeps_its_backends_without_events(lab: RoutingNode) -> None:
    lab.router.backends = {P}
    lab.start_router("i1")
    assert await lab.reconcile(p=UNCHANGED, d=UNCHANGED) == ""
    assert lab.get_states() == {"p": "serving", "d": "absent"}
    assert lab.list_events() == []


async def test_an_ignored_change_is_requested_again_after_growing_delays(
    lab: RoutingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.start_router("i1")
    lab.router.ignores_new = True
    assert await lab.reconcile(p=PRESENT, d=ABSENT) == "+p"
    assert [await lab.reconcile() for _ in range(3)] == ["", "", ""]
    now = [1e6]
    monkeypatch.setattr(router_reconciler.time, "monotonic", lambda: now[0])
    delays = []
    for _ in range(8):
        assert await lab.reconcile() == "+p"
        retry = lab.reconciler._retries[P, Operation.ADD]
        delays.append(retry.at - now[0])
        now[0] = retry.at
    assert delays == [2.0, 4.0, 8.0, 16.0, 30.0, 30.0, 30.0, 30.0]


async def test_a_slow_add_delays_neither_other_changes_nor_the_status(
    lab: RoutingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router_reconciler, "MIN_RETRY_DELAY_S", 0.0)
    lab.start_router("i1")
    await lab.reconcile(p=ABSENT, d=PRESENT)
    add = lab.router.delay_add(P)
    assert await lab.reconcile(p=PRESENT, d=ABSENT) == "+p -d"
    assert lab.get_states() == {"p": "absent", "d": "draining"}
    assert await lab.reconcile() == ""
    assert await lab.reconcile(d=PRESENT) == "+d"
    assert await lab.reconcile() == ""
    assert lab.get_states() == {"p": "absent", "d": "serving"}
    add.set_exception(RouterError("not listed after 5 s"))
    assert await lab.reconcile() == ""
    assert lab.status.error == "cannot add rank/p/0: not listed after 5 s"
    lab.router.pending_adds.clear()
    assert await lab.reconcile() == "+p"


async def test_a_backend_that_stops_during_a_slow_add_is_removed_afterwards(lab: RoutingNode) -> None:
    lab.start_router("i1")
    add = lab.router.delay_add(P)
    assert await lab.reconcile(p=PRESENT, d=ABSENT) == "+p"
    assert await lab.reconcile(p=ABSENT) == ""
    add.set_result(None)
    assert [await lab.reconcile() for _ in range(3)].count("-p") == 1
    assert lab.router.backends == set()


async def test_a_restarted_router_does_not_wait_for_an_earlier_add(lab: RoutingNode) -> None:
    lab.start_router("i1")
    add = lab.router.delay_add(P)
    assert await lab.reconcile(p=PRESENT, d=ABSENT) == "+p"
    lab.router.pending_adds.clear()
    lab.start_router("i2")
    assert await lab.reconcile() == "+p"
    assert add.cancelled()


async def test_a_slow_add_ends_with_the_reconciler(lab: RoutingNode) -> None:
    lab.start_router("i1")
    add = lab.router.delay_add(P)
    await lab.reconcile(p=PRESENT, d=ABSENT)
    running = asyncio.create_task(lab.reconciler.run())
    await asyncio.sleep(0)
    await background.cancel_tasks(running)
    assert add.cancelled()


async def test_a_refusal_is_shown_also_during_the_next_attempt(
    lab: RoutingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router_reconciler, "MIN_RETRY_DELAY_S", 0.0)
    lab.start_router("i1")
    for _ in range(router_reconciler.REPORTED_REFUSALS):
        lab.router.delay_add(P).set_exception(RouterBusy("must be idle"))
        assert await lab.reconcile(p=PRESENT, d=ABSENT) == "+p"
    add = lab.router.delay_add(P)
    assert await lab.reconcile() == "+p"
    assert lab.status.refused_ranks == ("rank/p/0",)
    add.set_result(None)
    await lab.reconcile()
    assert lab.status.refused_ranks == ()


async def test_an_error_of_the_router_is_shown(lab: RoutingNode) -> None:
    lab.start_router("i1")
    lab.router.error = "no answer within 2 s"
    assert await lab.reconcile(p=PRESENT, d=PRESENT) == ""
    assert lab.status.error == "no answer within 2 s"
    lab.router.error = ""
    assert await lab.reconcile() == "+d +p"
    await lab.reconcile()
    assert lab.status.error == ""


async def test_a_draining_backend_is_added_again(serving_lab: RoutingNode, monkeypatch: pytest.MonkeyPatch) -> None:
    lab = serving_lab
    lab.router.keeps_removed = True
    assert await lab.reconcile(d=ABSENT) == "-d"
    assert lab.get_states()["d"] == "draining"
    await lab.reconcile()
    assert lab.list_events()[-1] == "backend-removed rank/d/0"
    assert await lab.reconcile(d=PRESENT) == "+d"
    assert lab.get_states()["d"] == "draining"
    # One version of the sample proxy removes it all the same. Then it is added again without delay.
    lab.router.backends.discard(D)
    lab.reconciler._retries.clear()
    assert await lab.reconcile() == "+d"
    await lab.reconcile()
    assert lab.get_states()["d"] == "serving"
    # Another version keeps it.
    await lab.reconcile(d=ABSENT)
    assert await lab.reconcile(d=PRESENT) == "+d"
    monkeypatch.setattr(router_reconciler, "READD_CONFIRMED_S", 0.0)
    await lab.reconcile()
    assert lab.get_states()["d"] == "serving"
    assert lab.list_events()[-1] == "backend-added rank/d/0"


def create_routing(lab: RoutingNode, client: FakeRouter | None, monkeypatch: pytest.MonkeyPatch) -> routing.Routing:
    """Without its background tasks."""
    lab.access.clients = {"n0": client} if client else {}
    monkeypatch.setattr(routing, "Draining", lambda *_: None)
    monkeypatch.setattr(routing.background, "start_task", lambda *_: None)
    groups = SimpleNamespace(node_state=lab.node_state, events=lab.events)
    return routing.Routing(lab.access, groups)  # type: ignore[arg-type]


async def test_the_backends_of_a_custom_command_are_not_managed(
    lab: RoutingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = create_routing(lab, None, monkeypatch)
    await lab.reconcile()
    assert "cannot manage" in lab.status.error
    await found.deregister_rank("rank/p/0")
    assert lab.list_events() == []


async def test_a_changed_desired_state_wakes_the_reconciler(lab: RoutingNode) -> None:
    lab.reconciler.update_desired_state(lab.node_state.create_snapshot(1.0))
    assert {backend.state for backend in lab.reconciler._desired.values()} == {ABSENT}
    assert lab.reconciler._wake.is_set()
    lab.reconciler._wake.clear()
    lab.reconciler.update_desired_state(lab.node_state.create_snapshot(2.0))
    assert not lab.reconciler._wake.is_set()


@pytest.mark.parametrize("error", ["", "no answer within 2 s"])
async def test_a_rank_is_deregistered_before_it_stops(
    lab: RoutingNode, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.start_router("i1")
    lab.router.error = error
    found = create_routing(lab, lab.router, monkeypatch)
    await found.deregister_rank("rank/p/0")
    assert lab.router.requests == [], "it has never been ready"
    lab.set_component("rank/p/0", ready_at=1.0)
    await found.deregister_rank("rank/p/0")
    event = "deregistration-failed" if error else "rank-deregistered"
    assert (lab.router.requests, lab.list_events()) == (["-p"], [f"{event} rank/p/0"])
    assert error in lab.get_last_message()


# What the router's node concludes from the list of backends.


def test_only_the_removals_of_others_delay_the_return_of_a_backend():
    observed = ObservedBackends(frozenset({"own", "other"}))
    observed.record_removal("own")
    # The reason for the removal has ended before the router's list is read again.
    observed.update(frozenset(), (), 7.0)
    assert observed.removed_at == {"other": 7.0}

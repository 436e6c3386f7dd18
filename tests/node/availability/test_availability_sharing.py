"""Several recorders share one history through a key in memory, on virtual time."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.features.availability import downtime_log, recorder, sharing
from yrnode.features.availability.history_store import HistoryStore
from yrnode.features.availability.journal import Observation
from yrnode.features.availability.report import select_window
from yrnode.model.availability import AGREED, SUSPECTED, History, IntervalCause, ServingLevel
from yrnode.model.cluster import ClusterState, NodeRegistration
from yrnode.model.layout import GroupLayout
from yrnode.node.state import NodeState
from yrnode.store import codec
from yrnode.store.operations import KeyValue, TxnResult
from yrnode.util import threads

WALL = 1_800_000_000.0
UP = Observation(ServingLevel.SERVING, AGREED)
DOWN = Observation(ServingLevel.NOT_SERVING, AGREED, cause=IntervalCause("killed", "a kill", ("serve",)))


class OneKey:
    def __init__(self) -> None:
        self.kv: KeyValue | None = None
        self.writes = 0

    def put(self, value: bytes) -> None:
        self.writes += 1
        self.kv = KeyValue("key", value, 1, self.writes, 1)

    async def get(self, key: str, *, keys_only: bool = False) -> KeyValue | None:
        return self.kv

    async def txn(self, compares, operations) -> TxnResult:
        is_unchanged = compares[0].operand == (self.kv.mod_revision if self.kv else 0)
        if is_unchanged:
            self.put(operations[0].value)
        return TxnResult(is_unchanged, self.writes)


class Site:
    """`cut`: what the nodes without etcd observe. `skews`: how far their wall clocks are ahead.
    `fields`: further ones for the state of a node that starts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.now = 1000.0
        self.etcd = OneKey()
        self.nodes: dict[str, tuple[NodeState, recorder.AvailabilityRecorder, str]] = {}
        self.cut: dict[str, Observation] = {}
        self.skews: dict[str, float] = {}
        self.boot = "first"
        self.downtimes: dict[str, tuple] = {}
        self.fields: dict[str, object] = {}

    def start(self, *names: str) -> None:
        for name in names:
            state = NodeState({}, node_name=name, wall_offset_s=WALL + self.skews.get(name, 0.0))
            vars(state).update(self.fields)
            publish = partial(self.downtimes.__setitem__, name)
            publish(())
            created = recorder.AvailabilityRecorder(
                state, HistoryStore(self.etcd, "key"), self.directory / name, publish
            )
            self.nodes[name] = state, created, f"{name}{self.now}"

    def power_off(self, *names: str) -> None:
        for name in names:
            del self.nodes[name]
        threads.POOL.shutdown()

    async def run(self, seconds: int, observation: Observation = UP) -> None:
        for _ in range(seconds):
            present = {
                name: NodeRegistration(node[2], downtimes=self.downtimes[name])
                for name, node in self.nodes.items()
                if name not in self.cut
            }
            for name, (state, own, _) in self.nodes.items():
                skew_s = self.skews.get(name, 0.0)
                state.wall_offset_s = WALL + skew_s
                state.clock_offsets = {other: self.skews.get(other, 0.0) - skew_s for other in present}
                state.cluster = ClusterState(nodes=present)
                state.cluster_synced = name in present
                state.synced_at = self.now if name in present else state.synced_at
                own.add_observation(self.cut.get(name, observation), state.create_snapshot(self.now))
                await own.synchronize()
            self.now += 1

    async def expect(self, *expected: tuple[float, str]) -> None:
        """On every node: the beginning of each interval, in seconds since the first start, and its level."""
        for name, (state, own, _) in self.nodes.items():
            await own.refresh()
            zero = state.wall_offset_s + 1000
            window = select_window(own.build_timeline(), 0, state.wall_offset_s + self.now - 1)
            assert [(interval.since - zero, interval.level.value) for interval in window] == list(expected), name


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    made = Site(tmp_path)
    monkeypatch.setattr(recorder, "time", SimpleNamespace(monotonic=lambda: made.now))
    monkeypatch.setattr(downtime_log, "identify_boot", lambda: made.boot)
    return made


OUTAGE = (0, "serving"), (30, "not-serving"), (50, "serving")


async def run_outage(site: Site) -> None:
    await site.run(30)
    await site.run(20, DOWN)
    await site.run(30)


async def test_an_idle_cluster_writes_once_in_ten_minutes(site: Site) -> None:
    site.start(*"abcde")
    await site.run(60)
    writes = site.etcd.writes
    await site.run(1250)
    assert site.etcd.writes == writes + 2
    await site.expect((0, "serving"))


async def test_a_fault_costs_two_writes_with_many_nodes(site: Site) -> None:
    site.start(*(f"n{i:02}" for i in range(60)))
    await run_outage(site)
    assert site.etcd.writes == 3
    await site.expect(*OUTAGE)


@pytest.mark.parametrize("skews", [{}, {"a": 3600.0}, {"b": -90.0, "new": 7200.0}])
async def test_the_death_of_the_recorder_is_covered_and_a_new_node_has_the_past(site: Site, skews: dict) -> None:
    site.skews = skews
    site.start("a", "b", "c")
    await site.run(30)
    site.power_off("a")
    await site.run(5)
    await site.run(15, replace(DOWN, began_at=1030.0))
    await site.run(100)
    site.start("new", "a")
    await site.run(10)
    await site.expect(*OUTAGE)
    site.power_off("a", "b", "c")
    await site.run(30)
    await site.expect(*OUTAGE)


async def test_the_outdated_first_observations_of_a_returning_node_are_replaced(site: Site) -> None:
    site.start("a")
    await site.run(30)
    site.start("b")
    await site.run(2)
    state, own, _ = site.nodes["b"]
    for _ in range(3):
        own.add_observation(DOWN, state.create_snapshot(site.now))
        site.now += 1
    await site.run(20)
    await site.expect((0, "serving"))


async def test_a_node_that_joins_during_an_outage_shows_its_cause(site: Site) -> None:
    site.start("a")
    await site.run(30)
    await site.run(10, DOWN)
    site.start("b")
    await site.run(10, replace(DOWN, cause=IntervalCause("starting", "serve is starting", ("serve",))))
    await site.expect(*OUTAGE[:2])


async def test_the_suspicion_of_a_node_that_was_cut_off_does_not_count(site: Site) -> None:
    site.start("a", "b", "c")
    await site.run(30)
    site.cut["a"] = replace(DOWN, evidence=SUSPECTED)
    await site.run(30)
    site.cut.clear()
    await site.run(20)
    await site.expect((0, "serving"))


@pytest.mark.parametrize("value", [None, b"{", b'{"format":2,"intervals":[{"since":9,"until":1,"level":"serving"}]}'])
async def test_the_history_returns_after_etcd_has_lost_it(site: Site, value: bytes | None) -> None:
    site.start("b", "c")
    await run_outage(site)
    site.power_off("b", "c")
    site.etcd.kv = None
    if value:
        site.etcd.put(value)
    site.now += 20
    site.start("a")
    await site.run(10)
    site.start("b")
    await site.run(20)
    saved_until = codec.decode_as(History, site.etcd.kv.value).intervals[2].until - WALL - 1000
    assert 80 - downtime_log.RECORD_PERIOD_S <= saved_until < 80
    await site.expect(*OUTAGE, (saved_until, "unknown"), (100, "serving"))


@pytest.mark.parametrize(("last_boot", "level"), [("second", "not-serving"), ("first", "unknown")])
async def test_a_gap_is_an_outage_once_all_replicas_return_from_a_boot(
    site: Site, last_boot: str, level: str
) -> None:
    rank = TwoRevisions({}).state.components["rank/blue/0"]
    rank = replace(rank, spec=replace(rank.spec, group=None))
    site.fields = {"components": {rank.name: rank}, "group_layouts": {n: GroupLayout((n,)) for n in "ab"}}
    site.start("a", "b")
    await site.run(33)
    site.power_off("a", "b")
    site.fields["components"] = {rank.name: replace(rank, pid=None)}
    # The first node waits for etcd, and loses its power again.
    site.cut["a"] = Observation(ServingLevel.UNKNOWN)
    for site.boot in ("second", "third"):
        site.now += 5000
        site.start("a")
        await site.run(100)
        if site.boot == "second":
            site.power_off("a")
    site.cut.clear()
    site.boot = last_boot
    site.start("b")
    await site.run(30)
    site.start("new")
    await site.run(30)
    # The last records before the cut were saved at 1, 11, 21 and 31 s.
    await site.expect((0, "serving"), (31, level), (10233, "serving"))
    writes = site.etcd.writes
    await site.run(60)
    assert site.etcd.writes == writes


async def test_a_clock_that_is_set_changes_no_duration(site: Site) -> None:
    site.start("a", "b")
    await site.run(30)
    await site.run(10, DOWN)
    site.skews["a"] = -3600.0
    await site.run(10, DOWN)
    await site.run(30)
    await site.expect(*OUTAGE)


async def test_the_value_of_a_later_version_is_left_unchanged(site: Site) -> None:
    site.etcd.put(b'{"format":3}')
    site.start("a")
    await run_outage(site)
    assert site.etcd.writes == 1
    await site.expect(*OUTAGE)


def test_a_node_without_a_registration_has_the_last_turn() -> None:
    state = NodeState({}, node_name="a")
    state.cluster = ClusterState(nodes={"b": NodeRegistration("b1")})
    assert sharing.compute_turn_s(state.create_snapshot(0.0)) == sharing.TURN_S * sharing.MAX_TURNS

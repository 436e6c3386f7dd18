"""A changed wall clock or a stalled daemon restarts nothing, and causes one event."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.policy.snapshots import FAILING, RANKS, record, serve, snapshot, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.facts import ComponentView, Connection, Failure, LastProgress, NodeAbsence
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.node.clock_monitor import RECHECK_PERIOD_S, ClockMonitor, ClockSample
from yrnode.node.decisions import decide_actions
from yrnode.node.state import NodeState
from yrnode.policy.ranks import engine_recovery
from yrnode.telemetry.event_file import read_events
from yrnode.telemetry.events import EventLog

HOUR, YEAR = 3600.0, 365 * 86400.0


class SetClocks:
    """A clock monitor with clocks that the test sets."""

    def __init__(self, s: Snapshot | None = None) -> None:
        s = s or snapshot()
        self.now = ClockSample(100.0, 500.0, 1.8e9)
        self.state = NodeState(dict(s.components), dict(s.groups))
        self.events = EventLog(None)
        self.clocks = ClockMonitor(self.state, self.events, lambda: self.now)
        assert self.clocks.check_clocks()

    def advance(self, awake: float = 1.0, *, jump: float = 0.0, suspended: float = 0.0) -> bool:
        n = self.now
        self.now = ClockSample(n.monotonic + awake, n.boot + awake + suspended, n.wall + awake + suspended + jump)
        return self.clocks.check_clocks()

    @property
    def messages(self) -> list[str]:
        return [e.message for e in self.events.list_events_after(0)]


@pytest.mark.parametrize(
    ("jump", "text"), [(-HOUR, "-3600 s"), (HOUR, "+3600 s"), (-YEAR, "-31536000 s"), (1.5, "+2 s")]
)
def test_each_jump_is_one_event_and_delays_nothing(jump: float, text: str) -> None:
    clock = SetClocks()
    for jumped in (0.0, jump, 0.0, 0.0):
        assert clock.advance(jump=jumped)
    (message,) = clock.messages
    assert text in message


def test_a_slewed_clock_causes_no_event() -> None:
    clock = SetClocks()
    for _ in range(5000):
        assert clock.advance(jump=0.0005)
    assert clock.messages == []


STALLS: list[tuple[dict[str, float], str]] = [
    ({"awake": 40.0}, "stalled for 40 s"),
    ({"awake": 1.0, "suspended": 7200.0}, "suspended for 7200 s"),
]


@pytest.mark.parametrize(("gap", "text"), STALLS)
def test_after_a_stall_nothing_is_decided_before_new_check_results(gap: dict[str, float], text: str) -> None:
    failing = replace(view("worker"), checks={**view("worker").checks, "acts": FAILING})
    starting = view(RANKS[0], ComponentState.STARTING, deadline=110.0)
    clock = SetClocks(snapshot(failing, starting))
    assert not clock.advance(**gap)
    (message,) = clock.messages
    assert text in message
    history = clock.state.components["worker"].checks["acts"]
    assert (history.last_result.status.value, history.failing, history.consecutive_failures) == ("unknown", False, 0)
    assert text in history.last_result.detail
    assert history.passed, "it stays ready"
    assert clock.state.components[RANKS[0]].deadline == 110.0 + gap["awake"]
    assert not clock.advance(RECHECK_PERIOD_S - 0.5)
    assert clock.advance(0.6)
    assert clock.messages == [message]


def test_a_slow_reconcile_is_no_stall() -> None:
    clock = SetClocks()
    assert clock.advance(4.9)
    assert clock.messages == []


FAILURE = Cause(Reason.EXITED, "was killed by SIGKILL")
MOMENTS: list[tuple[str, list[ComponentView], Any]] = [
    ("at the start", [view("etcd", ComponentState.STOPPED)], record()),
    ("in backoff", [view("worker", ComponentState.BACKOFF, deadline=130.0, stop_cause=FAILURE)], record()),
    ("in a group's start", [view(RANKS[0], ComponentState.STARTING, deadline=160.0)], record(n=2)),
    (
        "in a group's backoff",
        [view(n, ComponentState.CLEANING, cleanup_done=True) for n in RANKS],
        record(GroupState.STOPPING, backoff_s=30),
    ),
    ("after failures", [view("worker", last_failure=Failure(90.0, FAILURE), failure_count=4)], record()),
]


@pytest.mark.parametrize(("what", "views", "group"), MOMENTS, ids=[m[0] for m in MOMENTS])
@pytest.mark.parametrize("jump", [-HOUR, HOUR, -YEAR])
def test_a_jump_changes_no_decision(what: str, views: list[ComponentView], group: Any, jump: float) -> None:
    s = snapshot(*views, group=serve(group))
    clock = SetClocks(s)
    before = decide_actions(s)
    assert clock.advance(jump=jump)
    after = clock.state.create_snapshot(s.now)
    others = {
        "node_name": s.node_name,
        "cluster": s.cluster,
        "cluster_synced": s.cluster_synced,
        "synced_at": s.synced_at,
    }
    assert decide_actions(replace(after, etcd_available=s.etcd_available, **others)) == before
    assert after.components == s.components


def test_events_keep_their_order_when_the_clock_is_set_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wall = [1000.0]
    monkeypatch.setattr(time, "time", lambda: wall[0])
    log = EventLog(tmp_path / "events.jsonl")
    for at in (5000.0, 5001.0, 1400.0, 1401.0, 9000.0):
        wall[0] = at
        log.emit("yrnode", EventType.TASK_FAILED, FAILURE)
    wall[0] = 0.0
    log.close()
    log.flush()
    again = EventLog(tmp_path / "events.jsonl")
    again.emit("yrnode", EventType.TASK_FAILED, FAILURE)
    again.flush()
    for events in (again.list_events_after(0), read_events(tmp_path / "events.jsonl", 100)):
        assert [e.seq for e in events] == [1, 2, 3, 4, 5, 6]
        assert [e.at for e in events] == [5000.0, 5001.0, 1400.0, 1401.0, 9000.0, 0.0]


def test_a_stall_counts_against_no_other_process() -> None:
    rank = view(RANKS[0], ComponentState.STARTING, deadline=90.0, last_progress=LastProgress(99.0, 30.0))
    clock = SetClocks(snapshot(rank, group=serve(record(), starting_since={"n1": 95.0})))
    state = clock.state
    state.absent_nodes = {"n1": NodeAbsence(97.0, frozenset(), Connection.NO_ANSWER, 98.0, 100.0)}
    clock.advance(70.0)
    state.record_probe("n1", Connection.NO_ANSWER, frozenset(), 171.0)
    assert state.absent_nodes["n1"].silent_s == 3.0
    assert state.components[RANKS[0]].last_progress == LastProgress(169.0, 30.0)
    assert state.groups["serve"].starting_since == {"n1": 165.0}
    recovery_ends_at = engine_recovery.get_deadline(state.groups["serve"], state.create_snapshot(171.0))
    assert recovery_ends_at == 170.0 + state.settings.recovery_timeout_s

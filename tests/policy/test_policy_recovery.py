"""The phases of a recovery are measured from the first sign of the failure."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import DEATH, FAILING, PASSED, RANKS, record, serve, snapshot, view
from yrnode.explain.status.restart_timing import RestartStep, Timelines, track_restarts
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, GroupView, NodeAbsence
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, Role, RouterStatus
from yrnode.model.snapshot import Snapshot

S = ComponentState
A, B = RANKS
KILLED = replace(DEATH, component=A)
HUNG = Cause(Reason.HUNG, "hangs", "", A)


def at(now: float, *views: ComponentView, group: GroupView | None = None, **fields: Any) -> Snapshot:
    return replace(snapshot(*views, group=group, **fields), now=now)


def track(*snapshots: Snapshot) -> list[RestartStep]:
    state, found = Timelines(), []
    for s in snapshots:
        state, steps = track_restarts(state, s)
        found += steps
    return found


def measure(*snapshots: Snapshot) -> list[tuple[str, float]]:
    """Return phases and seconds of a single group or component."""
    steps = track(*snapshots)
    assert len({(step.group, step.component) for step in steps}) <= 1
    return [(step.phase, round(step.seconds, 3)) for step in steps]


def both(state: ComponentState, **fields: Any) -> list[ComponentView]:
    return [view(name, state, **fields) for name in RANKS]


def second(state: GroupState, cause: Cause = KILLED, read_at: float = 100.0, **fields: Any) -> GroupView:
    """The group in generation 2."""
    return serve(record(state, 2, cause=cause), record_read_at=read_at, **fields)


STOPPING, RUNNING = second(GroupState.STOPPING), second(GroupState.RUNNING, read_at=103.0)
SERVING = second(GroupState.RUNNING, read_at=103.0, ready_since=110.0)
EXITED = view(A, S.STOPPING, since=99.5, exited_at=99.4, exit_cause=KILLED, stop_cause=KILLED)
ONE_EXITED = (EXITED, view(B, S.READY))


def test_a_killed_rank_recovers_with_its_group() -> None:
    assert measure(
        at(99.0),
        at(99.5, *ONE_EXITED),
        at(100.0, *ONE_EXITED, group=STOPPING),
        at(101.0, view(A, S.STOPPED, instance="", stop_cause=KILLED), view(B, S.STOPPING), group=STOPPING),
        at(101.5, *both(S.STOPPED, instance=""), group=STOPPING),
        at(102.0, *both(S.CLEANING, instance="", cleanup_done=False), group=STOPPING),
        at(102.5, *both(S.CLEANING, instance="", cleanup_done=True), group=STOPPING),
        at(103.1, *both(S.CLEANING, instance="", cleanup_done=True), group=RUNNING),
        at(104.0, *both(S.STARTING, instance="i2", generation=2), group=RUNNING),
        at(
            109.0,
            view(A, generation=2, instance="i2"),
            view(B, S.STARTING, generation=2, instance="i2"),
            group=RUNNING,
        ),
        at(110.0, *both(S.READY, generation=2, instance="i2"), group=RUNNING),
        at(110.2, *both(S.READY, generation=2, instance="i2"), group=SERVING),
        at(200.0, *both(S.READY, generation=2, instance="i2"), group=SERVING),
    ) == [
        ("detected", 0.1),
        ("stopped", 2.1),
        ("cleaned-up", 3.1),
        ("started", 3.7),
        ("ready", 10.6),
        ("routed", 10.8),
    ]


def test_an_outage_of_etcd_does_not_delay_the_first_phase() -> None:
    delayed = second(GroupState.STOPPING, read_at=160.0)
    stopped = (view(A, S.STOPPED, instance="", stop_cause=KILLED), view(B, S.READY))
    found = measure(at(99.0), at(99.5, *ONE_EXITED), at(101.0, *stopped), at(160.0, *stopped, group=delayed))
    assert found == [("detected", 0.1)]


def test_a_hang_begins_with_the_first_failed_check() -> None:
    failing = replace(FAILING, failing_since=70.0)
    unhealthy = view(A, S.READY, checks={"acts": failing, "observes": replace(FAILING, failing_since=1.0)})
    assert measure(at(90.0, unhealthy), at(100.0, unhealthy, group=second(GroupState.STOPPING, HUNG))) == [
        ("detected", 30.0)
    ]


def test_a_check_below_its_threshold_does_not_count() -> None:
    once = replace(PASSED, consecutive_failures=1, failing_since=10.0)
    unhealthy = view("worker", checks={"gate": once, "acts": replace(FAILING, failing_since=95.0)})
    cause = Cause(Reason.CHECK_FAILED, "failed check acts", "", "worker")
    stopping = replace(unhealthy, state=S.STOPPING, since=98.0, stop_cause=cause)
    assert measure(at(97.0, unhealthy), at(98.0, stopping)) == [("detected", 3.0)]


def test_a_worker_recovers_alone() -> None:
    killed = replace(KILLED, component="worker")
    stopping = view("worker", S.STOPPING, since=100.0, exited_at=99.99, exit_cause=killed, stop_cause=killed)
    backoff = view("worker", S.BACKOFF, instance="", stop_cause=killed)
    cleaning = view("worker", S.CLEANING, instance="", cleanup_done=True, stop_cause=killed)
    starting = view("worker", S.STARTING, instance="i2", stop_cause=killed)
    ready = view("worker", instance="i2", stop_cause=killed)
    steps = track(
        *(
            at(100.0 + i, v)
            for i, v in enumerate((stopping, stopping, backoff, backoff, cleaning, starting, ready, ready))
        )
    )
    assert {(s.group, s.component) for s in steps} == {("", "worker")}
    assert [(s.phase, round(s.seconds, 2)) for s in steps] == [
        ("detected", 0.01),
        ("stopped", 2.01),
        ("cleaned-up", 4.01),
        ("ready", 6.01),
    ]


def test_a_second_failure_begins_again() -> None:
    killed = replace(KILLED, component="worker")
    first = view("worker", S.STOPPING, since=100.0, stop_cause=killed)
    again = view("worker", S.STOPPING, since=105.0, stop_cause=killed, instance="i2")
    ready = view("worker", instance="i3")
    found = measure(
        at(100.0, first), at(104.0, view("worker", S.STARTING, instance="i2")), at(105.0, again), at(107, ready)
    )
    assert found == [
        ("detected", 0.0),
        ("stopped", 4.0),
        ("cleaned-up", 4.0),
        ("detected", 0.0),
        ("stopped", 2.0),
        ("cleaned-up", 2.0),
        ("ready", 2.0),
    ]


def test_a_failure_of_another_node_begins_with_its_record() -> None:
    elsewhere = replace(KILLED, component="rank/serve/7")
    stopping = serve(record(GroupState.STOPPING, 2, cause=elsewhere, written_by="n3"), record_read_at=100.0)
    found = measure(at(99.0), at(100.0, group=stopping), at(104.0, *both(S.STOPPED, instance=""), group=stopping))
    assert found == [("stopped", 4.0)]


def test_lost_data_in_etcd_begin_with_the_decision() -> None:
    stopping = second(GroupState.STOPPING, Cause(Reason.ETCD_DATA_LOST, "etcd lost its data"))
    assert measure(at(99.0), at(100.0, group=stopping)) == [("detected", 0.0)]


@pytest.mark.parametrize(("written_by", "expected"), [("n0", [("detected", 12.0)]), ("n2", [])])
def test_the_loss_of_a_node_begins_with_its_absence(written_by: str, expected: list[object]) -> None:
    lost = Cause(Reason.EXITED, "has been unreachable for 12 s", node="n1")
    stopping = serve(record(GroupState.STOPPING, 2, cause=lost, written_by=written_by), record_read_at=100.0)
    absent = {"n1": NodeAbsence(88.0, frozenset({"serve"}))}
    assert measure(at(99.0, absent_nodes=absent), at(100.0, group=stopping, absent_nodes=absent)) == expected


@pytest.mark.parametrize(
    ("state", "cause", "should_run"),
    [
        (GroupState.STOPPING, Cause(Reason.OPERATOR, "restart serve by root"), True),
        (GroupState.STOPPING, Cause(Reason.COUPLED, "was killed by SIGKILL"), True),
        (GroupState.FAILED, KILLED, True),
        (GroupState.STOPPING, KILLED, False),
    ],
)
def test_other_restarts_are_not_measured(state: GroupState, cause: Cause, should_run: bool) -> None:
    group = second(state, cause, should_run=should_run)
    assert measure(at(99.0), at(100.0, group=group), at(101.0, *both(S.STOPPED, instance=""), group=group)) == []


def test_the_recovery_of_a_failed_group_ends() -> None:
    failed = second(GroupState.FAILED)
    stopped = both(S.STOPPED, instance="")
    found = measure(at(99.0), at(100.0, group=STOPPING), at(101.0, group=failed), at(102.0, *stopped, group=failed))
    assert found == [("detected", 0.0)]


def test_an_adopted_group_has_no_recovery() -> None:
    ready = both(S.READY, generation=2)
    assert measure(at(100.0, *ready, group=SERVING), at(101.0, *ready, group=SERVING)) == []


def test_phases_that_were_missed_are_reached_together() -> None:
    found = measure(
        at(99.0), at(103.0, group=RUNNING), at(104.0, *both(S.STARTING, generation=2, instance="i2"), group=RUNNING)
    )
    assert found == [("detected", 0.0), ("stopped", 1.0), ("cleaned-up", 1.0), ("started", 1.0)]


@pytest.mark.parametrize(
    ("listed", "draining", "serves"), [(True, False, True), (False, False, False), (True, True, False)]
)
def test_a_group_serves_once_the_router_lists_its_backends(listed: bool, draining: bool, serves: bool) -> None:
    backend = Backend(A, "serve", "n0", Role.REGULAR, "http://127.0.0.1:1")
    backends = {A: BackendStatus(backend, DesiredBackend(Desired.PRESENT, ""), listed, draining)}
    router = RouterStatus("vllm-router", "http://127.0.0.1:2", backends)
    ready = both(S.READY, generation=2, instance="i2")
    found = measure(at(99.0), at(103.0, group=SERVING), at(110.0, *ready, group=SERVING, router=router))
    assert (found[-1][0] == "routed") is serves
    assert ("ready", 7.0) in found


def test_an_unhealthy_component_that_recovers_is_not_measured() -> None:
    unhealthy = view("worker", S.UNHEALTHY, checks={"acts": FAILING})
    assert measure(at(99.0), at(100.0, unhealthy), at(101.0)) == []

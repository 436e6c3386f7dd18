"""Events for conditions that lead to no action: one when they begin, one when they end."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import FAILING, PASSED, RANKS, record, serve, snapshot, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, unknown
from yrnode.model.cluster import PROTOCOL_VERSION, ClusterState, NodeRegistration
from yrnode.model.event import Event, EventType
from yrnode.model.facts import ComponentView, StartTimes
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.node.warning_events import WarningEvents
from yrnode.telemetry.events import EventLog

UNKNOWN = replace(PASSED, last_result=unknown("yrnode stalled for 40 s"))
FAILED, RECOVERED = ("check-failed", "i1"), ("check-passed", "i1")


def worker(
    history: CheckHistory,
    check: str = "observes",
    state: ComponentState = ComponentState.READY,
    instance: str = "i1",
) -> ComponentView:
    return view("worker", state, checks={check: history}, instance=instance)


def list_events(*snapshots: Snapshot, target: str = "worker") -> list[Event]:
    events = EventLog(None)
    warnings = WarningEvents(events)
    for each in snapshots:
        warnings.emit_changes(each)
    return [event for event in events.list_events_after(0) if event.target == target]


def list_check_events(*workers: ComponentView) -> list[tuple[str, str]]:
    return [(event.type.value, event.instance) for event in list_events(*map(snapshot, workers))]


def test_each_change_of_a_check_is_one_event() -> None:
    assert list_check_events(*map(worker, (PASSED, FAILING, FAILING, FAILING))) == [FAILED]
    changes = map(worker, (FAILING, PASSED, PASSED, FAILING, PASSED))
    assert list_check_events(*changes) == [FAILED, RECOVERED, FAILED, RECOVERED]


def test_a_failure_below_the_threshold_is_no_event() -> None:
    assert list_check_events(worker(replace(FAILING, consecutive_failures=1, failing=False))) == []


def test_an_unknown_result_is_no_recovery() -> None:
    assert list_check_events(*map(worker, (FAILING, UNKNOWN, FAILING))) == [FAILED]
    assert list_check_events(*map(worker, (FAILING, UNKNOWN, PASSED))) == [FAILED, RECOVERED]


def test_a_check_that_restarts_its_component_has_other_events() -> None:
    assert list_check_events(worker(FAILING, "acts"), worker(PASSED, "acts")) == []


@pytest.mark.parametrize("state", [ComponentState.STARTING, ComponentState.STOPPING, ComponentState.BACKOFF])
def test_checks_count_only_in_service(state: ComponentState) -> None:
    assert list_check_events(worker(FAILING, state=state)) == []


def test_a_new_instance_has_its_own_events() -> None:
    second = worker(FAILING, instance="i2")
    assert list_check_events(worker(FAILING), worker(PASSED, instance="i2"), second) == [
        FAILED,
        ("check-failed", "i2"),
    ]


def test_the_event_names_the_check() -> None:
    (event,) = list_events(snapshot(worker(FAILING)))
    assert (event.message, event.detail, event.reason) == ("observes", "HTTP 503", "check-failed")


def test_a_slow_start_is_one_event() -> None:
    def starting(since: float, instance: str = "i1") -> Snapshot:
        component = replace(worker(PASSED, state=ComponentState.STARTING, instance=instance), since=since)
        return replace(snapshot(component), start_times=StartTimes({"worker": 20.0}))

    # the snapshot is taken at 100 s
    assert list_events(starting(since=61.0)) == []
    (event,) = list_events(starting(since=61.0), starting(since=60.0), starting(since=10.0))
    assert event.type is EventType.STARTING_SLOWLY
    assert "40 s" in event.message
    assert "20 s" in event.message
    assert len(list_events(starting(since=10.0), starting(since=10.0, instance="i2"))) == 2


def test_another_protocol_version_is_one_event_and_its_end_another() -> None:
    other = NodeRegistration("i", protocol_version=PROTOCOL_VERSION + 1)
    alone, mixed = snapshot(), snapshot(cluster=ClusterState(nodes={"n1": other}))
    events = list_events(alone, mixed, mixed, alone, alone, target="yrnode")
    mismatches = [event.type for event in events if event.type is not EventType.NODE_READY]
    assert mismatches == [EventType.PROTOCOL_MISMATCH, EventType.PROTOCOL_MISMATCH_RESOLVED]


def test_the_node_becomes_ready_and_unready() -> None:
    starting = replace(snapshot(view("worker", ComponentState.STARTING)), now=90.0)
    ready, unhealthy = snapshot(), snapshot(view("worker", ComponentState.UNHEALTHY))
    first, second, _ = list_events(starting, ready, ready, unhealthy, unhealthy, ready, target="yrnode")
    assert (first.type, "10.0 s" in first.message) == (EventType.NODE_READY, True)
    assert (second.type, "worker" in second.message) == (EventType.NODE_NOT_READY, True)


@pytest.mark.parametrize("reason", [Reason.OPERATOR, Reason.EXITED])
def test_a_node_that_is_not_ready_because_of_a_rollout_has_not_failed(reason: Reason) -> None:
    cause = Cause(reason, "")
    group = serve(record(GroupState.STOPPING, 2, cause=cause))
    rank = snapshot(view(RANKS[0], ComponentState.STOPPING), group=group)
    router = snapshot(view("router", ComponentState.STOPPING, stop_cause=cause))
    events = list_events(snapshot(), rank, snapshot(), router, target="yrnode")
    reasons = [event.reason for event in events if event.type is EventType.NODE_NOT_READY]
    assert reasons == ["operator" if reason is Reason.OPERATOR else "check-failed"] * 2


def test_a_problem_that_lasts_is_one_event_until_its_message_changes() -> None:
    events = EventLog(None)
    warnings = WarningEvents(events)
    full, other = (Cause(Reason.DISK_FULL, message) for message in ("disk full", "read-only"))
    for cause in (full, full, other, None, other):
        warnings.report_problem("serve", cause)
    assert [event.message for event in events.list_events_after(0)] == ["disk full", "read-only", "read-only"]

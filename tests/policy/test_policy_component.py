"""The next operation of one component: in every state, whether it should run, is to restart, or has failed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.policy.snapshots import (
    DEATH,
    FAILING,
    ME,
    PASSED,
    RANKS,
    START_TIMEOUT_S,
    TIERS,
    record,
    serve,
    snapshot,
    view,
)
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.facts import ComponentView, WriteRejection
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import RUNNING, TRANSITIONS, ComponentOperation, ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components import component
from yrnode.policy.ranks.standby import find_end_reason, may_start_standby

S, Op, R = ComponentState, ComponentOperation, Reason
RESTART = Cause(R.OPERATOR, "restart worker by root")
SHUTDOWN = Cause(R.SHUTDOWN, "yrnode shuts down")
PORT = Cause(R.LEFTOVERS, "port 1 is not free")
BAD = Cause(R.CONFIGURATION, "refused its command line")
GATED = {"gate": PASSED, "acts": PASSED}


def decide(view: ComponentView, *others: ComponentView, **fields: Any) -> tuple[ComponentOperation, Reason] | None:
    s = snapshot(view, *others, **fields)
    action = component.decide_action(s.components[view.name], s)
    if action is None:
        return None
    assert isinstance(action.operation, ComponentOperation)
    assert action.name == view.name
    assert action.cause.message or action.cause.reason is R.STOPPED
    assert action.operation in TRANSITIONS[view.state]
    return action.operation, action.cause.reason


SINGLE: list[tuple[ComponentState, dict[str, Any], tuple[ComponentOperation, Reason] | None]] = [
    (S.STOPPED, {}, (Op.CLEAN, R.START)),
    (S.STOPPED, {"restart_request": RESTART}, (Op.CLEAN, R.OPERATOR)),
    (S.STOPPED, {"stop_cause": DEATH}, (Op.CLEAN, R.EXITED)),
    (S.STOPPED, {"should_run": False}, None),
    (S.CLEANING, {}, None),
    (S.CLEANING, {"cleanup_done": True}, (Op.START, R.START)),
    (S.CLEANING, {"cleanup_done": True, "cause": DEATH}, (Op.START, R.EXITED)),
    (S.CLEANING, {"cleanup_blocker": PORT}, (Op.FAIL, R.LEFTOVERS)),
    (S.CLEANING, {"should_run": False, "cleanup_done": True, "stop_request": SHUTDOWN}, (Op.STOP, R.SHUTDOWN)),
    (S.STARTING, {}, None),
    (S.STARTING, {"checks": GATED}, (Op.MARK_READY, R.READY)),
    (S.STARTING, {"checks": GATED, "pid": None}, None),
    (S.STARTING, {"checks": {"acts": FAILING}}, None),
    (S.STARTING, {"deadline": 100.0}, (Op.STOP, R.START_TIMEOUT)),
    (S.STARTING, {"deadline": 100.1}, None),
    (S.STARTING, {"deadline": 100.0, "checks": GATED}, (Op.MARK_READY, R.READY)),
    (S.STARTING, {"exit_cause": DEATH}, (Op.STOP, R.EXITED)),
    (S.STARTING, {"exit_cause": DEATH, "checks": GATED}, (Op.STOP, R.EXITED)),
    (S.STARTING, {"restart_request": RESTART}, (Op.STOP, R.OPERATOR)),
    (S.STARTING, {"should_run": False, "stop_request": SHUTDOWN}, (Op.STOP, R.SHUTDOWN)),
    (S.READY, {}, None),
    (S.READY, {"exit_cause": DEATH}, (Op.STOP, R.EXITED)),
    (S.READY, {"checks": {"acts": FAILING}}, (Op.STOP, R.CHECK_FAILED)),
    (S.READY, {"checks": {"observes": FAILING}}, None),
    (S.READY, {"restart_request": RESTART}, (Op.STOP, R.OPERATOR)),
    (S.READY, {"should_run": False, "stop_request": SHUTDOWN}, (Op.STOP, R.SHUTDOWN)),
    (S.READY, {"should_run": False}, (Op.STOP, R.OPERATOR)),
    (S.UNHEALTHY, {}, (Op.MARK_RECOVERED, R.RECOVERED)),
    (S.UNHEALTHY, {"exit_cause": DEATH}, (Op.STOP, R.EXITED)),
    (S.UNHEALTHY, {"checks": {"acts": FAILING}}, (Op.STOP, R.CHECK_FAILED)),
    (S.UNHEALTHY, {"restart_request": RESTART}, (Op.STOP, R.OPERATOR)),
    (S.UNHEALTHY, {"should_run": False}, (Op.STOP, R.OPERATOR)),
    (S.STOPPING, {}, None),
    (S.STOPPING, {"should_run": False}, None),
    (S.STOPPING, {"fully_stopped": True, "stop_cause": DEATH}, (Op.BACK_OFF, R.EXITED)),
    (S.STOPPING, {"fully_stopped": True, "stop_cause": DEATH, "failure_count": 100}, (Op.BACK_OFF, R.EXITED)),
    (
        S.STOPPING,
        {"fully_stopped": True, "stop_cause": BAD},
        (Op.FAIL, R.CONFIGURATION),
    ),
    (S.STOPPING, {"fully_stopped": True, "stop_cause": RESTART}, (Op.FINISH_STOP, R.STOPPED)),
    (
        S.STOPPING,
        {"fully_stopped": True, "stop_cause": DEATH, "restart_request": RESTART},
        (Op.FINISH_STOP, R.STOPPED),
    ),
    (
        S.STOPPING,
        {"fully_stopped": True, "stop_cause": DEATH, "should_run": False},
        (Op.FINISH_STOP, R.STOPPED),
    ),
    (S.STOPPING, {"fully_stopped": True}, (Op.FINISH_STOP, R.STOPPED)),
    (S.BACKOFF, {"deadline": 100.1, "stop_cause": DEATH}, None),
    (S.BACKOFF, {"deadline": 100.0, "stop_cause": DEATH}, (Op.CLEAN, R.EXITED)),
    (S.BACKOFF, {"deadline": 900.0, "restart_request": RESTART}, (Op.CLEAN, R.OPERATOR)),
    (S.BACKOFF, {"deadline": 900.0, "should_run": False}, (Op.STOP, R.OPERATOR)),
    (S.FAILED, {}, None),
    (S.FAILED, {"restart_request": RESTART}, (Op.CLEAN, R.OPERATOR)),
    (S.FAILED, {"should_run": False}, (Op.STOP, R.OPERATOR)),
]
"""For the worker, with a ready etcd."""


@pytest.mark.parametrize(("state", "fields", "expected"), SINGLE)
def test_a_component_without_a_group(
    state: ComponentState, fields: dict[str, Any], expected: tuple[ComponentOperation, Reason] | None
) -> None:
    assert decide(view("worker", state, **fields)) == expected


RESTARTING = record(GroupState.STOPPING, 2, cause=replace(DEATH, component=RANKS[1]))
FAILED = record(GroupState.FAILED, 2, cause=replace(DEATH, component=RANKS[1]))
STARTED = record(GroupState.RUNNING, 1, nodes=(ME,))
MEMBER: list[tuple[ComponentState, Any, dict[str, Any], tuple[ComponentOperation, Reason] | None]] = [
    (S.STOPPED, RESTARTING, {}, (Op.CLEAN, R.GROUP)),
    (S.STOPPED, STARTED, {}, None),
    (S.STOPPED, FAILED, {}, (Op.FAIL, R.GROUP)),
    (S.CLEANING, RESTARTING, {}, None),
    (S.CLEANING, RESTARTING, {"cleanup_done": True}, None),
    (S.CLEANING, RESTARTING, {"cleanup_blocker": PORT}, None),
    (S.CLEANING, FAILED, {"cleanup_blocker": PORT}, (Op.FAIL, R.GROUP)),
    (S.CLEANING, STARTED, {"cleanup_done": False, "generation": 0}, None),
    (S.CLEANING, STARTED, {"cleanup_done": True, "generation": 0}, (Op.START, R.START)),
    # Only once in each generation.
    (S.CLEANING, STARTED, {"cleanup_done": True, "generation": 1}, None),
    (S.STARTING, STARTED, {}, None),
    (S.STARTING, STARTED, {"checks": GATED}, (Op.MARK_READY, R.READY)),
    # An exited process is stopped at once. Other failures are decided for the whole group.
    (S.STARTING, STARTED, {"exit_cause": DEATH}, (Op.STOP, R.EXITED)),
    (S.STARTING, STARTED, {"exit_cause": DEATH, "checks": GATED}, (Op.STOP, R.EXITED)),
    (S.STARTING, STARTED, {"deadline": 1.0}, None),
    (S.STARTING, RESTARTING, {}, (Op.STOP, R.GROUP)),
    (S.READY, STARTED, {}, None),
    (S.READY, STARTED, {"exit_cause": DEATH}, (Op.STOP, R.EXITED)),
    (S.READY, STARTED, {"checks": {"acts": FAILING}}, (Op.MARK_UNHEALTHY, R.CHECK_FAILED)),
    (S.READY, STARTED, {"checks": {"observes": FAILING}}, None),
    (S.READY, RESTARTING, {}, (Op.STOP, R.GROUP)),
    (S.READY, FAILED, {}, (Op.STOP, R.GROUP)),
    (S.READY, record(GroupState.RUNNING, 2), {}, (Op.STOP, R.START)),
    (S.UNHEALTHY, STARTED, {}, (Op.MARK_RECOVERED, R.RECOVERED)),
    (S.UNHEALTHY, STARTED, {"exit_cause": DEATH}, (Op.STOP, R.EXITED)),
    (S.UNHEALTHY, STARTED, {"checks": {"acts": FAILING}}, None),
    (S.UNHEALTHY, RESTARTING, {}, (Op.STOP, R.GROUP)),
    (S.STOPPING, RESTARTING, {}, None),
    (S.STOPPING, RESTARTING, {"fully_stopped": True}, (Op.FINISH_STOP, R.STOPPED)),
    (S.STOPPING, FAILED, {"fully_stopped": True}, (Op.FAIL, R.GROUP)),
    (S.BACKOFF, RESTARTING, {}, (Op.CLEAN, R.GROUP)),
    (S.FAILED, FAILED, {}, None),
    (S.FAILED, RESTARTING, {}, (Op.FINISH_STOP, R.GROUP)),
]
"""For rank 0. Rank 1 has failed."""


@pytest.mark.parametrize(("state", "group", "fields", "expected"), MEMBER)
def test_a_rank_follows_its_group(
    state: ComponentState, group: Any, fields: dict[str, Any], expected: tuple[ComponentOperation, Reason] | None
) -> None:
    assert decide(view(RANKS[0], state, **fields), group=serve(group)) == expected


def test_both_tables_have_every_state() -> None:
    for rows in (SINGLE, MEMBER):
        assert {row[0] for row in rows} == set(ComponentState)


@pytest.mark.parametrize("state", ComponentState)
def test_a_stopped_group_stops_its_ranks_in_every_state(state: ComponentState) -> None:
    found = decide(view(RANKS[0], state), group=serve(STARTED, should_run=False, stop_cause=SHUTDOWN))
    assert found == (None if state in (S.STOPPED, S.STOPPING) else (Op.STOP, R.SHUTDOWN))


# Dependencies

LOWER = [("worker", "etcd"), (RANKS[0], "worker"), (RANKS[0], "etcd"), ("router", RANKS[1]), ("router", "etcd")]


@pytest.mark.parametrize(("name", "dependency"), LOWER)
@pytest.mark.parametrize("state", [s for s in ComponentState if s is not ComponentState.READY])
def test_a_component_starts_only_above_ready_tiers(name: str, dependency: str, state: ComponentState) -> None:
    stopping = serve(record(GroupState.STOPPING)) if name.startswith("rank") else None
    running = serve(record(GroupState.RUNNING)) if name.startswith("rank") else None
    lower = view(dependency, state)
    assert decide(view(name, S.STOPPED), lower, group=stopping) is None
    assert decide(view(name, S.BACKOFF, deadline=0.0), lower, group=stopping) is None
    # The dependency failed during the cleanup.
    assert decide(view(name, S.CLEANING, cleanup_done=True, generation=0), lower, group=running) is None
    blockers = component.describe_start_blockers(view(name, S.STOPPED), snapshot(lower))
    assert f"{dependency} ({state.value})" in blockers


def test_only_etcd_starts_while_etcd_is_unavailable() -> None:
    assert decide(view("etcd", S.STOPPED), etcd_available=False) == (Op.CLEAN, R.START)
    assert decide(view("etcd", S.CLEANING, cleanup_done=True), etcd_available=False) == (Op.START, R.START)
    assert decide(view("worker", S.STOPPED), etcd_available=False) is None
    assert decide(view("worker", S.CLEANING, cleanup_done=True), etcd_available=False) is None


@pytest.mark.parametrize("name", [name for name in TIERS if name != "etcd"])
@pytest.mark.parametrize("state", sorted(RUNNING))
def test_a_failure_of_etcd_stops_no_other_component(name: str, state: ComponentState) -> None:
    unhealthy = view("etcd", S.UNHEALTHY, checks={"acts": FAILING})
    for etcd in (unhealthy, view("etcd", S.FAILED), view("etcd", exit_cause=DEATH)):
        found = decide(view(name, state), etcd, etcd_available=False)
        assert found is None or found[0] is not Op.STOP


def test_a_failing_worker_is_kept_while_etcd_is_unavailable() -> None:
    failing = view("worker", checks={"acts": FAILING})
    assert decide(failing, etcd_available=False) == (Op.MARK_UNHEALTHY, R.CHECK_FAILED)
    assert decide(failing, view("etcd", S.STARTING)) == (Op.MARK_UNHEALTHY, R.CHECK_FAILED)
    unhealthy = view("worker", S.UNHEALTHY, checks={"acts": FAILING})
    assert decide(unhealthy, etcd_available=False) is None
    assert decide(unhealthy) == (Op.STOP, R.CHECK_FAILED)
    assert decide(view("worker", exit_cause=DEATH), etcd_available=False) == (Op.STOP, R.EXITED)


def test_a_check_restarts_no_worker_just_after_an_outage_of_etcd() -> None:
    unhealthy = view("worker", S.UNHEALTHY, checks={"acts": FAILING})
    assert decide(unhealthy, etcd_status_since=100.0 - component.ETCD_STABLE_S + 0.1) is None
    assert decide(unhealthy, etcd_status_since=100.0 - component.ETCD_STABLE_S) == (Op.STOP, R.CHECK_FAILED)
    assert decide(view("worker", exit_cause=DEATH), etcd_status_since=99.9) == (Op.STOP, R.EXITED)


REJECTION = WriteRejection(1.0, "alarm NOSPACE on member a")


def test_no_worker_starts_or_restarts_while_etcd_rejects_writes() -> None:
    for worker in (view("worker", S.STOPPED), view("worker", S.CLEANING, cleanup_done=True)):
        assert decide(worker, write_rejection=REJECTION) is None
    failing = view("worker", checks={"acts": FAILING})
    assert decide(failing, write_rejection=REJECTION) == (Op.MARK_UNHEALTHY, R.CHECK_FAILED)
    assert decide(view("worker", exit_cause=DEATH), write_rejection=REJECTION) == (Op.STOP, R.EXITED)
    blockers = component.describe_start_blockers(view("worker", S.STOPPED), snapshot(write_rejection=REJECTION))
    assert blockers == ["etcd (rejects writes)"]


def test_etcd_and_ranks_start_while_etcd_rejects_writes() -> None:
    assert decide(view("etcd", S.STOPPED), write_rejection=REJECTION) == (Op.CLEAN, R.START)
    assert decide(view("etcd", exit_cause=DEATH), write_rejection=REJECTION) == (Op.STOP, R.EXITED)
    rank = view("rank/serve/0", S.CLEANING)
    assert component.find_unready_dependencies(rank, snapshot(write_rejection=REJECTION)) == []


def test_components_stop_from_the_top_tier_down() -> None:
    def list_stopping(s: Snapshot) -> set[str]:
        found = {name: component.decide_action(view, s) for name, view in s.components.items()}
        return {name for name, action in found.items() if action is not None and action.operation is Op.STOP}

    def shut_down(*views: ComponentView) -> Snapshot:
        return snapshot(*(replace(v, should_run=False) for v in views), group=serve(STARTED, should_run=False))

    ready = [view(name) for name in TIERS]
    assert list_stopping(shut_down(*ready)) == {"router"}
    assert list_stopping(shut_down(*ready[:4], view("router", S.STOPPING))) == set()
    assert list_stopping(shut_down(*ready[:4], view("router", S.STOPPED))) == set(RANKS)
    one_left = [*ready[:3], view(RANKS[1], S.STOPPING), view("router", S.STOPPED)]
    assert list_stopping(shut_down(*one_left)) == {RANKS[0]}
    stopped = [view(name, S.STOPPED) for name in (*RANKS, "router")]
    assert list_stopping(shut_down(*ready[:2], *stopped)) == {"worker"}
    assert list_stopping(shut_down(ready[0], view("worker", S.STOPPED), *stopped)) == {"etcd"}


def test_a_single_component_stops_on_request() -> None:
    assert decide(view("etcd", should_run=False)) == (Op.STOP, R.OPERATOR)
    assert decide(view("worker", restart_request=RESTART)) == (Op.STOP, R.OPERATOR)


def test_a_start_waits_for_the_requested_restart_of_a_dependency() -> None:
    assert decide(view("worker", S.STOPPED), view("etcd", restart_request=RESTART)) is None


def test_a_component_that_should_not_run_waits_for_nothing() -> None:
    worker, etcd = view("worker", S.STOPPED, should_run=False), view("etcd", S.FAILED)
    assert component.describe_start_blockers(worker, snapshot(etcd)) == []


# Causes


def test_a_start_timeout_names_the_check_that_has_not_passed() -> None:
    slow = view("worker", S.STARTING, deadline=100.0, checks={"gate": CheckHistory(FAILING.last_result)})
    cause = component.find_failure(slow, snapshot(slow))
    assert cause is not None
    assert f"{START_TIMEOUT_S:g} s" in cause.message
    assert cause.detail == "gate: HTTP 503"
    without_process = view("worker", S.STARTING, deadline=100.0, pid=None, checks=GATED)
    cause = component.find_failure(without_process, snapshot(without_process))
    assert cause is not None
    assert "main process" in cause.detail


def test_the_cause_of_a_restart_keeps_the_failure_and_adds_the_delay() -> None:
    stopping = view("worker", S.STOPPING, fully_stopped=True, stop_cause=DEATH, failure_count=1)
    action = component.decide_action(stopping, snapshot(stopping))
    assert action is not None
    assert (action.delay_s, action.failure_count) == (1.0, 2)
    assert action.cause.message.startswith(DEATH.message)
    assert "1 s" in action.cause.message


def test_a_component_fails_at_a_configured_limit() -> None:
    stopping = view("worker", S.STOPPING, fully_stopped=True, stop_cause=DEATH, failure_count=5)
    action = component.decide_action(stopping, snapshot(stopping, settings=RestartSettings(restart_limit=5)))
    assert action is not None
    assert action.cause.message.startswith(DEATH.message)
    assert action.operation is Op.FAIL


def test_only_the_failed_rank_carries_the_failure() -> None:
    """The others restart because of their group. So does a component of the same name on another node."""
    s = snapshot(group=serve(RESTARTING))
    failed, other = (component.decide_action(s.components[name], s) for name in (RANKS[1], RANKS[0]))
    assert failed is not None
    assert other is not None
    assert failed.cause == RESTARTING.cause
    assert other.cause == Cause(R.GROUP, "group restart")
    elsewhere = replace(RESTARTING, cause=replace(RESTARTING.cause, node="n7"))
    namesake = component.decide_action(s.components[RANKS[1]], snapshot(group=serve(elsewhere)))
    assert namesake is not None
    assert namesake.cause == other.cause


# Continuing after a restart of yrnode


@pytest.mark.parametrize(
    ("fields", "starts"),
    [
        ({"started_generation": 3, "clean_generation": 4}, True),
        # It was started and does not run: the group restarts.
        ({"started_generation": 4, "clean_generation": 4}, False),
        # This node has not reported that it is clean for this generation.
        ({"started_generation": 3, "clean_generation": 3}, False),
    ],
)
@pytest.mark.parametrize("is_member", [True, False])
def test_a_start_that_a_restart_of_yrnode_interrupted_continues(
    fields: dict[str, int], starts: bool, is_member: bool
) -> None:
    group = serve(record(GroupState.RUNNING, 4, nodes=("n0",) if is_member else ("n1",)), **fields)
    found = decide(view(RANKS[0], S.STOPPED, generation=0, instance=""), group=group)
    assert (found and found[0]) == (Op.CLEAN if starts and is_member else None)


# A standby neither slows nor blocks a start.


RANK, PEER = RANKS


@pytest.mark.parametrize(
    ("changed", "starts", "ends"),
    [
        (view(RANK), True, False),
        (view(PEER, ComponentState.STARTING), False, False),
        (view(RANK, ComponentState.CLEANING, cause=DEATH), False, False),
        (view(RANK, ComponentState.CLEANING, cause=Cause(Reason.LEFTOVERS, "")), False, True),
        (view(PEER, ComponentState.CLEANING, cause=Cause(Reason.LEFTOVERS, "")), False, False),
        (view("worker", ComponentState.CLEANING, cause=Cause(Reason.INSUFFICIENT_MEMORY, "")), False, True),
    ],
)
def test_start_and_end(changed: ComponentView, starts: bool, ends: bool) -> None:
    s = snapshot(*(replace(v, spec=replace(v.spec, standby=True)) for v in (view(RANK), changed)))
    assert (may_start_standby(RANK, s), bool(find_end_reason(RANK, s))) == (starts, ends)


@pytest.mark.parametrize(
    ("state", "deadline", "expected"),
    [
        (ComponentState.STARTING, 101.0, None),
        (ComponentState.STARTING, 100.0, ComponentOperation.STOP),
        (ComponentState.READY, None, ComponentOperation.START_SUCCESSOR),
    ],
)
def test_a_requested_restart_lets_a_relay_complete_its_start(
    state: ComponentState, deadline: float | None, expected: ComponentOperation | None
) -> None:
    request = Cause(Reason.OPERATOR, "restart")
    relay = view("router", state, deadline=deadline, restart_request=request, lends_port=deadline is None)
    relay = replace(relay, spec=replace(relay.spec, instances_dir=Path("/run/router")))
    action = component.decide_action(relay, snapshot(relay))
    assert (action and action.operation) == expected

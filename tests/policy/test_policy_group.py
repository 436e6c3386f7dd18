"""When a group on one node restarts, starts or fails, and that the actions of one reconcile fit together."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import DEATH, FAILING, ME, RANKS, record, serve, snapshot, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupOperation, GroupRecord, GroupState
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.policy import plan
from yrnode.policy.group import decision
from yrnode.policy.group.decision import PROGRESS_DELAY_S

G, S = GroupOperation, ComponentState
RESTART = Cause(Reason.OPERATOR, "restart serve by root")
STOP = Cause(Reason.OPERATOR, "stop serve by root")
PORT = Cause(Reason.LEFTOVERS, "port 1 is not free", "in use by pid 7")
KILLED = replace(DEATH, component=RANKS[1], node=ME)


def decide(group: GroupView, *ranks: ComponentView, **fields: object) -> tuple[GroupOperation, GroupRecord] | None:
    """Return the operation and the record that it writes, or None if the node only publishes its phase."""
    action = decision.decide_action(group, snapshot(*ranks, group=group, **fields))
    if action is None or action.operation is G.PUBLISH_PHASE:
        return None
    assert action.name == "serve"
    assert action.operation is G.SAVE_RECORD or action.record.cause == action.cause
    # These fields are only shown, and have their own tests.
    return action.operation, replace(action.record, began_at=None, incident=None)


def clean(name: str, **fields: object) -> ComponentView:
    return view(name, S.CLEANING, **{"cleanup_done": True, "generation": 0, **fields})


def test_the_first_record() -> None:
    assert decision.create_first_record() == GroupRecord(1, GroupState.STOPPING, Cause(Reason.START, "first start"))


@pytest.mark.parametrize("should_run", [True, False])
@pytest.mark.parametrize("state", GroupState)
def test_a_group_without_problems_is_left_alone(state: GroupState, should_run: bool) -> None:
    found = decide(serve(record(state), should_run=should_run, stop_cause=STOP))
    stops = state is GroupState.RUNNING and not should_run
    assert found == ((G.RESTART, GroupRecord(2, GroupState.STOPPING, STOP)) if stops else None)


@pytest.mark.parametrize("state", GroupState)
def test_an_operator_restarts_a_group_in_any_state_and_resets_its_failures(state: GroupState) -> None:
    found = decide(serve(record(state, 4, failures=2), restart_request=RESTART))
    assert found == (G.RESTART, GroupRecord(5, GroupState.STOPPING, RESTART, failures=0))


def test_a_group_that_should_not_run_does_not_restart() -> None:
    group = serve(record(GroupState.STOPPING), should_run=False, stop_cause=STOP, restart_request=RESTART)
    assert decide(group) is None


# Failures of a member


@pytest.mark.parametrize("state", [S.STARTING, S.READY, S.UNHEALTHY])
def test_an_exited_member_restarts_the_group_once(state: ComponentState) -> None:
    found = decide(serve(record()), view(RANKS[1], state, exit_cause=DEATH))
    assert found == (G.RESTART, GroupRecord(2, GroupState.STOPPING, KILLED, failures=1))
    assert decide(serve(found[1]), view(RANKS[1], state, exit_cause=DEATH)) is None


@pytest.mark.parametrize("state", [S.STOPPED, S.STOPPING, S.FAILED])
def test_a_member_that_was_stopped_after_its_exit_restarts_the_group(state: ComponentState) -> None:
    """etcd may have been unavailable at the time of the exit."""
    found = decide(serve(record()), view(RANKS[1], state, stop_cause=DEATH))
    assert found is not None
    assert found[1].cause == KILLED


@pytest.mark.parametrize("state", [S.STOPPED, S.FAILED])
def test_a_started_member_that_does_not_run_restarts_the_group(state: ComponentState) -> None:
    missing, started = view(RANKS[1], state, generation=0), serve(record(n=4), started_generation=4)
    found = decide(started, missing)
    assert found is not None
    assert (found[1].cause.reason, found[1].cause.component, found[1].failures) == (Reason.NODE_LOST, RANKS[1], 0)
    found = decide(replace(started, stopped_on_purpose=True), missing)
    assert found is not None
    assert (found[1].cause.reason, found[1].failures) == (Reason.START, 0)
    assert decide(serve(record(n=4), started_generation=3), missing) is None, "not started on this node yet"


@pytest.mark.parametrize("state", [S.CLEANING, S.STOPPING])
def test_a_member_that_restarts_already_restarts_no_group(state: ComponentState) -> None:
    assert decide(serve(record()), view(RANKS[1], state, exit_cause=DEATH)) is None


def test_a_member_of_an_earlier_generation_restarts_no_group() -> None:
    assert decide(serve(record(n=2)), view(RANKS[1], exit_cause=DEATH, generation=1)) is None


def test_two_exits_cause_one_restart() -> None:
    found = decide(serve(record()), *(view(name, exit_cause=DEATH) for name in RANKS))
    assert found is not None
    assert (found[1].generation, found[1].failures) == (2, 1)


def test_a_member_that_an_operator_stopped_is_no_failure() -> None:
    """The request was revoked before the group record could be written, because etcd was unavailable."""
    found = decide(serve(record(failures=1)), view(RANKS[1], S.STOPPED, stop_cause=STOP))
    assert found is not None
    assert (found[0], found[1].cause, found[1].failures) == (G.RESTART, STOP, 1)
    assert decide(serve(record()), view(RANKS[1], S.STOPPING, stop_cause=STOP)) is None


def test_a_failing_check_restarts_the_group_if_it_may() -> None:
    found = decide(serve(record()), view(RANKS[0], checks={"acts": FAILING}))
    assert found is not None
    cause = found[1].cause
    assert (cause.reason, cause.detail, cause.component) == (Reason.CHECK_FAILED, "HTTP 503", RANKS[0])
    assert "acts" in cause.message
    assert decide(serve(record()), view(RANKS[0], checks={"observes": FAILING})) is None


def test_a_start_timeout_restarts_the_group() -> None:
    found = decide(serve(record()), view(RANKS[0], S.STARTING, deadline=100.0))
    assert found is not None
    assert found[1].cause.reason is Reason.START_TIMEOUT


@pytest.mark.parametrize(
    ("failures", "operation", "counted", "backoff_s"),
    [(0, G.RESTART, 1, 0.0), (1, G.RESTART, 2, 1.0), (19, G.RESTART, 20, 600.0), (20, G.FAIL, 21, 0.0)],
)
def test_a_group_restarts_ever_later_up_to_a_configured_limit(
    failures: int, operation: GroupOperation, counted: int, backoff_s: float
) -> None:
    ranks = [view(RANKS[0], generation=7), view(RANKS[1], generation=7, exit_cause=DEATH)]
    found = decide(
        serve(record(n=7, failures=failures, nodes=("n0",), backoff_s=400.0)),
        *ranks,
        settings=RestartSettings(restart_limit=20),
    )
    assert found is not None
    new = found[1]
    assert (found[0], new.generation, new.failures, new.backoff_s) == (operation, 8, counted, backoff_s)
    assert (new.nodes, new.cause.component) == (("n0",), RANKS[1])
    assert new.state is (GroupState.FAILED if operation is G.FAIL else GroupState.STOPPING)


@pytest.mark.parametrize(("ready_since", "resets"), [(None, False), (-499.0, False), (-500.0, True)])
def test_the_failure_count_is_reset_after_ten_minutes(ready_since: float | None, resets: bool) -> None:
    group = serve(record(failures=2), ready_since=ready_since)
    action = decision.decide_action(group, snapshot(group=group))
    assert (action and action.operation) == (G.RESET_FAILURES if resets else None)
    assert (action and action.record) == (record(failures=0) if resets else None)
    assert decide(serve(record(), ready_since=ready_since)) is None


# Start


def test_a_group_starts_when_every_member_is_clean() -> None:
    stopping = serve(record(GroupState.STOPPING, 3, failures=2))
    started = record(n=3, failures=2, nodes=("n0",), started_at=100.0)
    assert decide(stopping, *map(clean, RANKS)) == (G.START, started)
    # The generation that the members ran before does not matter.
    assert decide(stopping, clean(RANKS[0], generation=2), clean(RANKS[1], generation=2)) is not None


@pytest.mark.parametrize("state", [s for s in ComponentState if s is not S.CLEANING])
def test_no_group_starts_before_every_member_is_clean(state: ComponentState) -> None:
    stopping = serve(record(GroupState.STOPPING))
    assert decide(stopping, clean(RANKS[0]), view(RANKS[1], state, cleanup_done=True)) is None
    assert decide(stopping, clean(RANKS[0]), clean(RANKS[1], cleanup_done=False)) is None


@pytest.mark.parametrize(
    ("failing", "at", "failures", "starts"),
    [(False, 99, 5, True), (True, 99, 5, False), (False, 90, 5, False), (False, 99, 0, False)],
)
def test_the_repair_of_the_host_ends_the_present_backoff(failing, at, failures, starts) -> None:
    group = serve(record(GroupState.STOPPING, backoff_s=60.0, failures=failures), record_read_at=95.0)
    checks = {"host": CheckHistory(failing=failing, last_run_at=at)}
    assert bool(decide(group, *map(clean, RANKS), node_checks=checks)) is starts


def test_no_group_starts_during_its_backoff_or_without_its_dependencies() -> None:
    ranks, stopping = [clean(name) for name in RANKS], serve(record(GroupState.STOPPING))
    backoff = serve(record(GroupState.STOPPING, backoff_s=5.0), record_read_at=95.1)
    assert decide(backoff, *ranks) is None
    assert decide(replace(backoff, record_read_at=95.0), *ranks) is not None
    assert decide(stopping, *ranks, view("worker", S.STARTING)) is None
    assert decide(stopping, *ranks, etcd_available=False) is None


def test_a_leftover_that_cannot_be_removed_fails_the_group() -> None:
    blocked = view(RANKS[1], S.CLEANING, cleanup_blocker=PORT)
    found = decide(serve(record(GroupState.STOPPING, 2, failures=1)), clean(RANKS[0]), blocked)
    cause = replace(PORT, component=RANKS[1], node=ME)
    assert found == (G.FAIL, GroupRecord(3, GroupState.FAILED, cause, 1))


def test_a_shutdown_leaves_a_failed_group_failed() -> None:
    assert decide(serve(record(GroupState.FAILED, 4), should_run=False)) is None


# All actions of one reconcile


def test_nothing_to_do() -> None:
    assert plan.decide_actions(snapshot()) == []


def test_groups_come_first_and_every_target_has_one_action() -> None:
    actions = plan.decide_actions(snapshot(view("worker", exit_cause=DEATH), view(RANKS[0], exit_cause=DEATH)))
    assert [action.name for action in actions] == ["serve", "worker", RANKS[0]]
    assert [action.operation for action in actions] == [G.RESTART, ComponentOperation.STOP, ComponentOperation.STOP]


def test_no_member_starts_while_its_group_record_changes() -> None:
    """It would start for a generation that it is not clean for."""
    ranks, running = [clean(name) for name in RANKS], serve(record(nodes=("n0",)))
    operations = {action.operation for action in plan.decide_actions(snapshot(*ranks, group=running))}
    assert operations - {G.PUBLISH_PHASE} == {ComponentOperation.START}
    restarting = snapshot(*ranks, group=replace(running, restart_request=RESTART))
    assert [action.operation for action in plan.decide_actions(restarting)] == [G.RESTART]


def test_the_next_reconcile_is_at_the_nearest_deadline() -> None:
    assert plan.get_next_deadline(snapshot()) == 100.0 + PROGRESS_DELAY_S, "the record was read just now"
    assert plan.get_next_deadline(replace(snapshot(), now=101.0)) is None
    etcd, worker = view("etcd", S.STARTING, deadline=160.0), view("worker", S.BACKOFF, deadline=101.0)
    s = replace(snapshot(etcd, worker), now=101.0)
    assert plan.get_next_deadline(s) == 160.0
    stopping = serve(record(GroupState.STOPPING, backoff_s=30.0), record_read_at=100.0)
    assert plan.get_next_deadline(replace(s, groups={"serve": stopping})) == 130.0


@pytest.mark.parametrize(
    ("ready_since", "previous_s", "limit_s", "backoff_s"),
    [
        (99.0, 600.0, 600, 10.0),
        (99.0, 0.0, 2, 2.0),
        (None, 0.0, 600, 10.0),
        (None, 10.0, 600, 20.0),
        (None, 400.0, 600, 600.0),
    ],
)
def test_long_delays_are_only_for_starts_that_fail(
    ready_since: float | None, previous_s: float, limit_s: float, backoff_s: float
) -> None:
    group = serve(record(failures=30, backoff_s=previous_s), ready_since=ready_since)
    found = decide(group, view(RANKS[0], exit_cause=DEATH), settings=RestartSettings(group_max_delay_s=limit_s))
    assert found is not None
    assert (found[1].failures, found[1].backoff_s) == (31, backoff_s)


@pytest.mark.parametrize(("previous_s", "backoff_s"), [(0.0, 3.0), (3.0, 6.0), (48.0, 60.0)])
def test_a_lasting_problem_of_the_host_makes_the_delay_longer(previous_s: float, backoff_s: float) -> None:
    busy = Cause(Reason.DEVICE_BUSY, "did not start")
    found = decide(serve(record(cause=busy, backoff_s=previous_s)), view(RANKS[0], exit_cause=busy))
    assert found is not None
    assert (found[1].failures, found[1].backoff_s) == (0, backoff_s)


def test_a_start_is_not_late_before_its_extended_deadline() -> None:
    group = serve(record(nodes=("n0",)), record_read_at=0.0)
    assert decide(group, view(RANKS[0], ComponentState.STARTING, deadline=130.0)) is None

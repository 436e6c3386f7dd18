"""Decisions rely on what the node's state records when an operation is carried out."""

from __future__ import annotations

from dataclasses import FrozenInstanceError, replace

import pytest

from tests.policy.snapshots import spec
from tests.support.node_state import create_node_state
from yrnode.explain.status.postponed_work import describe_postponed_work
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Failure
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.node.state import NodeState

Op, S = ComponentOperation, ComponentState
RESTART = Cause(Reason.OPERATOR, "restart etcd by root")
EXITED = Cause(Reason.EXITED, "exited with code 1", "", "etcd")


def perform(*operations: ComponentOperation, state: ComponentState = S.STOPPED, **fields: object) -> ComponentView:
    """Return etcd after these operations, one in each second."""
    node = create_node_state([spec("etcd")], 0.0)
    node.adopt_component(replace(node.components["etcd"], state=state, **fields))
    for at, operation in enumerate(operations, 1):
        node.apply_action(ComponentAction(operation, "etcd", EXITED, delay_s=5.0), float(at))
    return node.components["etcd"]


def test_a_start_begins_a_new_generation_without_earlier_results() -> None:
    previous = {"exit_cause": EXITED, "ready_at": 7.0, "fully_stopped": True, "restart_request": RESTART}
    etcd = perform(Op.CLEAN, Op.START, generation=3, **previous)
    assert (etcd.state, etcd.generation, etcd.restart_count, etcd.deadline) == (S.STARTING, 4, 1, 62.0)
    assert (etcd.exit_cause, etcd.ready_at, etcd.fully_stopped, etcd.restart_request) == (None, None, False, None)
    assert etcd.missing_gates


def test_a_failure_is_recorded_with_the_time_that_the_component_was_ready() -> None:
    etcd = perform(Op.STOP, state=S.READY, ready_at=0.25)
    assert etcd.last_failure == Failure(1.0, EXITED)
    assert (etcd.stop_cause, etcd.restart_request) == (EXITED, None)
    assert perform(Op.STOP, Op.BACK_OFF, state=S.READY).deadline == 7.0


def test_an_earlier_stop_does_not_complete_a_later_one() -> None:
    assert not perform(Op.CLEAN, Op.STOP, fully_stopped=True).fully_stopped


def test_a_restart_request_ends_when_it_is_carried_out() -> None:
    assert perform(Op.CLEAN, Op.FAIL, state=S.FAILED, restart_request=RESTART).restart_request is None


def test_a_component_in_backoff_has_no_process() -> None:
    etcd = perform(Op.STOP, Op.BACK_OFF, state=S.READY, pid=7, instance="i1")
    assert (etcd.pid, etcd.instance) == (None, "")


def test_etcd_is_unavailable_since_the_start_of_yrnode_and_not_since_the_boot() -> None:
    s = create_node_state([spec("etcd")], 60_000.0).create_snapshot(60_001.0)
    assert not s.etcd_available
    assert s.etcd_status_since == 60_000.0
    postponed = describe_postponed_work(s)
    assert postponed is not None
    assert postponed.since == 60_000.0


def test_the_last_failure_is_counted() -> None:
    node = create_node_state([spec("etcd")], 0.0)
    node.adopt_component(replace(node.components["etcd"], state=S.STOPPING, failure_count=2))
    node.apply_action(ComponentAction(Op.FAIL, "etcd", EXITED, failure_count=3), 1.0)
    assert node.components["etcd"].failure_count == 3
    assert perform(Op.FAIL, state=S.CLEANING, failure_count=2).failure_count == 2


def test_a_snapshot_cannot_be_changed_and_does_not_follow_the_state() -> None:
    state = NodeState({}, node_name="a", cluster_synced=True)
    snapshot = state.create_snapshot(5.0, 0.5)
    state.cluster_synced = False
    assert (snapshot.now, snapshot.jitter, snapshot.node_name, snapshot.cluster_synced) == (5.0, 0.5, "a", True)
    assert replace(snapshot, cluster_synced=False) == state.create_snapshot(5.0, 0.5)
    for frozen in (snapshot, replace(snapshot)):
        for name in ("now", "cluster_synced", "no_such_field"):
            with pytest.raises(FrozenInstanceError):
                setattr(frozen, name, 0)

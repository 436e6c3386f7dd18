"""When a component or group restarts after a failure, and when it does not."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.policy.snapshots import DEATH, FAILING, snapshot, view
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Failure
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.node.transitions import apply_operation
from yrnode.policy.components import component
from yrnode.policy.components.restart import RETRY_DELAY_S, compute_backoff, decide_restart


@pytest.mark.parametrize(
    ("count", "delay"), [(0, 0), (1, 0), (2, 1), (3, 2), (4, 4), (5, 8), (7, 32), (8, 60), (9, 60), (10**6, 60)]
)
def test_the_backoff_doubles_up_to_its_maximum(count: int, delay: float) -> None:
    assert compute_backoff(count, 0.0, 60) == delay
    assert compute_backoff(count, 0.5, 60) == pytest.approx(min(60, delay * 1.05))


@given(count=st.integers(0, 10**9), jitter=st.floats(0, 1, exclude_max=True))
def test_the_backoff_is_limited_and_never_decreases(count: int, jitter: float) -> None:
    assert 0 <= compute_backoff(count, jitter, 600) <= compute_backoff(count + 1, jitter, 600) <= 600


@pytest.mark.parametrize(
    ("reason", "before", "limit", "after", "delay_s"),
    [
        (Reason.EXITED, 0, None, 1, 0),
        (Reason.HUNG, 4, None, 5, 8),
        (Reason.START_FAILED, 1000, None, 1001, 60),
        (Reason.EXITED, 4, 5, 5, 8),
        (Reason.EXITED, 5, 5, 6, None),
        (Reason.EXITED, 0, 0, 1, None),
        (Reason.CONFIGURATION, 0, None, 1, None),
        (Reason.DATA_CORRUPTED, 1, None, 2, 1),
        (Reason.DATA_CORRUPTED, 2, None, 3, None),
        (Reason.NODE_LOST, 5, 5, 5, 0),
        (Reason.ETCD_DATA_LOST, 5, 5, 5, 0),
        (Reason.DEVICE_BUSY, 5, 5, 5, RETRY_DELAY_S),
        (Reason.PORT_IN_USE, 5, 5, 5, RETRY_DELAY_S),
        (Reason.TASK_LIMIT, 5, 5, 5, RETRY_DELAY_S),
        (Reason.INSUFFICIENT_MEMORY, 5, 5, 5, RETRY_DELAY_S),
        (Reason.DISK_FULL, 5, 5, 5, RETRY_DELAY_S),
    ],
)
def test_what_follows_a_failure(
    reason: Reason, before: int, limit: int | None, after: int, delay_s: float | None
) -> None:
    decision = decide_restart(
        Cause(reason, "failed"), before, 60, snapshot(settings=RestartSettings(restart_limit=limit))
    )
    assert (decision.failure_count, decision.delay_s) == (after, delay_s)


@pytest.mark.parametrize(("ready_s", "count"), [(599, 5), (600, 0)])
def test_the_count_is_reset_after_ten_minutes_of_being_ready(ready_s: float, count: int) -> None:
    stop = ComponentOperation.STOP
    assert (
        apply_operation(view("etcd", failure_count=5), ComponentAction(stop, "etcd", DEATH), ready_s).failure_count
        == count
    )


@pytest.mark.parametrize(
    ("name", "fields", "count"),
    [
        ("worker", {}, 4),
        ("worker", {"etcd_available": False}, 3),
        ("worker", {"etcd_failure": Failure(-19.0, DEATH)}, 3),
        ("worker", {"etcd_failure": Failure(-20.0, DEATH)}, 4),
        ("etcd", {"etcd_available": False}, 4),
    ],
)
def test_a_worker_is_not_blamed_for_a_failure_of_etcd(name: str, fields: dict[str, Any], count: int) -> None:
    stopped = view(name, ComponentState.STOPPING, fully_stopped=True, stop_cause=DEATH, failure_count=3)
    action = component.decide_action(stopped, snapshot(stopped, **fields))
    assert action is not None
    assert action.failure_count == count


@pytest.mark.parametrize(("failed_at", "restarts"), [(None, True), (40.0, True), (41.0, False)])
def test_a_worker_may_fail_its_checks_after_a_failure_of_the_network(failed_at: float | None, restarts: bool) -> None:
    worker = view("worker", checks={"acts": FAILING})
    assert (component.find_failure(worker, snapshot(worker, network_failed_at=failed_at)) is not None) is restarts


@pytest.mark.parametrize(
    ("name", "missing", "starts"),
    [
        ("etcd", "holds_name", True),
        ("etcd", "may_use_address", False),
        ("worker", "holds_name", False),
        ("router", "holds_name", False),
    ],
)
def test_only_etcd_starts_before_the_daemon_holds_its_name(name: str, missing: str, starts: bool) -> None:
    stopped = view(name, ComponentState.STOPPED)
    assert (component.decide_action(stopped, snapshot(stopped, **{missing: False})) is not None) is starts

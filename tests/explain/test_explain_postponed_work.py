"""What the status page reports as postponed is what happens once etcd is available again."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import DEATH, FAILING, ME, RANKS, record, serve, snapshot, view
from yrnode.explain.status import postponed_work
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import PROTOCOL_VERSION, ClusterState, NodeRegistration, OperatorRequest
from yrnode.model.facts import ComponentView
from yrnode.model.group import GroupKind, GroupOperation, GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.model.snapshot import Snapshot
from yrnode.policy import plan
from yrnode.policy.cluster import cluster_sync


def without_etcd(*views: ComponentView, **fields: Any) -> Snapshot:
    """etcd has been unavailable since 90 s. Now is 100 s."""
    outage = {"etcd_available": False, "etcd_status_since": 90.0, "cluster_synced": False, "synced_at": 89.0}
    return replace(snapshot(*views, **fields), **outage)


def find_line(s: Snapshot, target: str) -> str:
    """Return the line about a target, or an empty string."""
    found = postponed_work.describe_postponed_work(s)
    assert found is not None
    return next((line for line in found.effects if line.startswith(f"{target}: ")), "")


def worker(state: ComponentState, **fields: Any) -> Snapshot:
    """A snapshot without etcd, with the worker in this state."""
    component = view("worker", state, **fields)
    s = without_etcd(replace(component, spec=replace(component.spec, cache_group="cache")))
    cache = replace(serve(record()), name="cache", kind=GroupKind.CACHE, members=("worker",))
    return replace(s, groups={**s.groups, "cache": cache})


def test_nothing_is_postponed_while_the_cluster_state_is_up_to_date() -> None:
    assert postponed_work.describe_postponed_work(snapshot()) is None
    assert postponed_work.describe_postponed_work(snapshot(view(RANKS[0], exit_cause=DEATH))) is None


READ = ClusterState(9, "uuid")
NEWER = NodeRegistration("j", protocol_version=PROTOCOL_VERSION + 1)
MIXED = ClusterState(9, "uuid", nodes={ME: NodeRegistration("i"), "n1": NEWER})


@pytest.mark.parametrize(
    ("fields", "reason", "since"),
    [
        ({"etcd_available": False, "etcd_status_since": 90.0, "cluster_synced": False}, "etcd unreachable", 90.0),
        ({"etcd_status_since": 99.0, "cluster_synced": False, "cluster": ClusterState()}, "not read yet", 99.0),
        ({"cluster_synced": False, "synced_at": 95.0, "cluster": READ}, "no updates", 95.0),
        ({"cluster_synced": False, "synced_at": 99.0, "cluster": READ}, "not registered", None),
        (
            {"records_restored": False, "records_restored_at": 107.0},
            "lost data",
            107.0 - cluster_sync.RESTORE_PERIOD_S,
        ),
        ({"cluster": MIXED}, f"{PROTOCOL_VERSION + 1} on n1", None),
    ],
)
def test_the_reason_and_its_beginning(fields: dict[str, Any], reason: str, since: float | None) -> None:
    found = postponed_work.describe_postponed_work(snapshot(**fields))
    assert found is not None
    assert reason in found.reason
    assert found.since == since
    # Requests from other nodes arrive as long as the cluster state is updated.
    assert any("other nodes" in line for line in found.effects) is (fields.get("cluster_synced") is False)


def test_a_running_group_is_not_listed() -> None:
    assert find_line(without_etcd(), "serve") == ""


def test_a_postponed_restart_names_the_failed_rank() -> None:
    line = find_line(without_etcd(view(RANKS[0], exit_cause=DEATH)), "serve")
    assert f"{RANKS[0]} on {ME} {DEATH.message}" in line
    stopped = without_etcd(view(RANKS[0], ComponentState.STOPPED, stop_cause=DEATH))
    assert find_line(stopped, "serve") == line


def test_a_postponed_failure_and_a_postponed_start() -> None:
    last_failure = without_etcd(
        view(RANKS[0], exit_cause=DEATH), group=serve(record(failures=2)), settings=RestartSettings(restart_limit=2)
    )
    assert "failed" in find_line(last_failure, "serve")
    clean = [view(name, ComponentState.CLEANING, cleanup_done=True) for name in RANKS]
    stopping = serve(record(GroupState.STOPPING, 4))
    assert "generation 4" in find_line(without_etcd(*clean, group=stopping), "serve")
    assert find_line(without_etcd(*clean, group=replace(stopping, should_run=False)), "serve") == ""


def test_nothing_of_a_paused_group_is_postponed() -> None:
    pause = {"serve": OperatorRequest(1, paused=True)}
    s = replace(without_etcd(view(RANKS[0], exit_cause=DEATH)), operator_requests=pause)
    assert find_line(replace(s, cluster=replace(s.cluster, operator_requests=pause)), "serve") == ""


@pytest.mark.parametrize("state", [ComponentState.STOPPED, ComponentState.BACKOFF, ComponentState.CLEANING])
def test_the_start_of_a_worker_is_postponed(state: ComponentState) -> None:
    assert "start postponed" in find_line(worker(state), "worker")
    assert find_line(worker(state, should_run=False), "worker") == ""
    assert find_line(worker(ComponentState.READY), "worker") == ""


def test_the_restart_of_a_failing_worker_is_postponed() -> None:
    line = find_line(worker(ComponentState.UNHEALTHY, checks={"acts": FAILING}), "worker")
    assert "restart postponed" in line
    assert "HTTP 503" in line


def test_a_request_that_is_not_in_etcd_is_named() -> None:
    s = replace(without_etcd(), operator_requests={"serve": OperatorRequest(2), "all": OperatorRequest(1)})
    s = replace(s, cluster=replace(s.cluster, operator_requests={"all": OperatorRequest(1)}))
    found = postponed_work.describe_postponed_work(s)
    assert found is not None
    assert [line.rpartition(": ")[2] for line in found.effects if "not written" in line] == ["serve"]


@pytest.mark.parametrize("cause", [DEATH, Cause(Reason.CONFIGURATION, "rejected its command line")])
def test_postponed_work_is_done_when_etcd_is_available_again(cause: Cause) -> None:
    s = without_etcd(view(RANKS[0], exit_cause=cause))
    assert find_line(s, "serve").endswith(cause.message)
    actions = plan.decide_actions(replace(s, etcd_available=True, cluster_synced=True))
    done = [a for a in actions if a.operation in (GroupOperation.RESTART, GroupOperation.FAIL)]
    assert [action.cause.message for action in done] == [cause.message]

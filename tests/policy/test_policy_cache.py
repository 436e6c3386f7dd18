"""Datasystem workers restart alone, and all together if their ring is lost."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from yrnode.model.action import Action
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckResult, CheckStatus
from yrnode.model.cluster import ClusterState, StoredRecord
from yrnode.model.facts import ComponentView, GroupView, WriteRejection
from yrnode.model.group import GroupKind, GroupOperation, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.lifecycle import ComponentOperation, ComponentState, Tier
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.policy.components import phase
from yrnode.policy.components.etcd_ring import is_stopping_for_new_ring
from yrnode.policy.plan import decide_actions

START = Cause(Reason.START, "first start")
DEATH = Cause(Reason.EXITED, "was killed by SIGKILL", "", "worker")
FAILING = CheckHistory(CheckResult(CheckStatus.FAIL, "not in the ring"), 0, 15, 0, True, True)
S = ComponentState


def view(tier: Tier, state: ComponentState, **fields: Any) -> ComponentView:
    name, here = ("worker" if tier is Tier.CACHE else "etcd"), Path("/x")
    checks = (
        CheckSpec("ring", period_s=2, timeout_s=2, triggers_restart=False),
        CheckSpec("kv", period_s=1, timeout_s=2),
    )
    group = "cache" if tier is Tier.CACHE else None
    spec = ComponentSpec(name, name, tier, ("x",), {}, here, here, cache_group=group, checks=checks)
    spec = replace(spec, keeps_state_in_etcd=tier is Tier.CACHE)
    histories = {"ring": CheckHistory(passed=True), "kv": CheckHistory(passed=True), **fields.pop("checks", {})}
    return ComponentView(spec, state, 0.0, checks=histories, **fields)


def worker(state: ComponentState, **fields: Any) -> ComponentView:
    """A worker that has run in generation 1 of the cache group."""
    return view(Tier.CACHE, state, **{"group_generation": 1, "generation": 3, **fields})


def decide_all(
    record: GroupRecord,
    worker: ComponentView,
    etcd_data_id: str = "a",
    published: Mapping[str, PhaseReport] | None = None,
    nodes: tuple[str, ...] = ("n0",),
    **fields: Any,
) -> list[Action]:
    """etcd has this node's record and phase report, so that there is nothing to publish."""
    group = GroupView("cache", record, ("worker",), GroupKind.CACHE, nodes)
    components = {"etcd": view(Tier.ETCD, S.READY), "worker": worker}
    s = Snapshot(100.0, 0.0, components, {"cache": group}, True, node_name="n0", cluster_synced=True, synced_at=100.0)
    s = replace(s, **fields)
    reports = {"n0": phase.build_report(group, s), **(published or {})}
    cluster = ClusterState(9, etcd_data_id, {"cache": StoredRecord(record, 7)}, {"cache": reports})
    return decide_actions(replace(s, cluster=cluster))


def decide(record: GroupRecord, worker: ComponentView, **fields: Any) -> dict[str, Any]:
    return {action.name: action.operation for action in decide_all(record, worker, **fields)}


RUNNING = GroupRecord(1, GroupState.RUNNING, START, etcd_data_id="a")
STOPPING = GroupRecord(2, GroupState.STOPPING, START)
READY = worker(S.READY, pid=7)
NOT_IN_RING = worker(S.READY, pid=7, checks={"ring": FAILING})
CLEAN = worker(S.CLEANING, cleanup_done=True)
FULL = WriteRejection(1.0, "alarm NOSPACE on member a")


# The ring is lost


def test_other_data_in_etcd_restart_all_workers() -> None:
    (action, *_) = decide_all(RUNNING, READY, etcd_data_id="b")
    assert (action.name, action.operation) == ("cache", GroupOperation.RESTART)
    assert (action.cause.reason, action.cause.component) == (Reason.ETCD_DATA_LOST, "")
    assert "b instead of a" in action.cause.detail


def test_a_worker_missing_in_the_ring_restarts_all_workers() -> None:
    (action,) = decide_all(RUNNING, NOT_IN_RING)
    assert (action.name, action.operation) == ("cache", GroupOperation.RESTART)
    assert (action.cause.reason, action.cause.component) == (Reason.RING_LOST, "worker")


def test_a_lost_ring_counts_as_a_failure_and_lost_data_do_not() -> None:
    """A cluster whose etcd loses its data again and again still needs a cache."""
    for failures in (0, 2, 9):
        record = replace(RUNNING, failures=failures)
        (lost_data, *_) = decide_all(record, READY, etcd_data_id="b")
        (lost_ring,) = decide_all(record, NOT_IN_RING)
        assert lost_data.record is not None
        assert lost_ring.record is not None
        assert (lost_data.operation, lost_data.record.failures) == (GroupOperation.RESTART, failures)
        assert lost_ring.operation is GroupOperation.RESTART
        assert lost_ring.record.failures == failures + 1


@pytest.mark.parametrize(
    "fields",
    [{"etcd_data_id": "a"}, {"etcd_data_id": ""}, {"etcd_data_id": "b", "etcd_available": False}],
    ids=["the same data", "unknown data", "etcd unavailable"],
)
def test_no_restart_without_proof(fields: dict[str, Any]) -> None:
    assert decide(RUNNING, READY, **fields) == {}


def test_no_restart_if_the_group_was_started_without_a_data_id() -> None:
    assert decide(replace(RUNNING, etcd_data_id=""), READY, etcd_data_id="b") == {}


def test_no_worker_stops_or_starts_while_etcd_rejects_writes() -> None:
    """A new worker could not register itself, so even one that is missing in the ring is kept."""
    assert decide(RUNNING, READY, etcd_data_id="b", write_rejection=FULL) == {}
    assert decide(RUNNING, NOT_IN_RING, write_rejection=FULL) == {}
    assert decide(STOPPING, CLEAN, write_rejection=FULL) == {}


# One worker restarts


def test_a_killed_worker_restarts_alone() -> None:
    (action,) = decide_all(RUNNING, replace(READY, exit_cause=DEATH))
    assert (action.name, action.operation, action.cause) == ("worker", ComponentOperation.STOP, DEATH)
    assert decide(RUNNING, worker(S.BACKOFF, stop_cause=DEATH)) == {"worker": ComponentOperation.CLEAN}
    assert decide(RUNNING, CLEAN) == {"worker": ComponentOperation.START}


@pytest.mark.parametrize(
    ("synced_at", "etcd_status_since", "starts"),
    [
        (89.9, 0.0, False),  # read before the worker stopped
        (90.0, 0.0, True),
        (95.0, 95.1, False),  # read before etcd was unavailable, and may have lost its data
        (95.1, 95.1, True),
    ],
)
def test_a_worker_starts_only_with_a_recent_cluster_state(
    synced_at: float, etcd_status_since: float, starts: bool
) -> None:
    found = decide(RUNNING, replace(CLEAN, since=90.0), synced_at=synced_at, etcd_status_since=etcd_status_since)
    assert (found.get("worker") is ComponentOperation.START) is starts


@pytest.mark.parametrize("fields", [{"etcd_data_id": "b"}, {"cluster_synced": False}])
def test_a_worker_starts_alone_only_with_the_data_of_its_group(fields: dict[str, Any]) -> None:
    assert "worker" not in decide(RUNNING, CLEAN, **fields)


# All workers restart


def test_a_worker_of_an_earlier_generation_stops() -> None:
    assert decide(STOPPING, READY)["worker"] is ComponentOperation.STOP
    assert decide(replace(RUNNING, generation=2), READY)["worker"] is ComponentOperation.STOP


def test_the_group_starts_when_the_worker_is_clean_and_records_the_data_id() -> None:
    assert decide(STOPPING, worker(S.STOPPING)) == {}
    assert decide(STOPPING, worker(S.CLEANING)) == {}
    (action,) = decide_all(STOPPING, CLEAN, etcd_data_id="b")
    assert action.operation is GroupOperation.START
    expected = replace(STOPPING, state=GroupState.RUNNING, etcd_data_id="b", nodes=("n0",))
    assert action.record == replace(expected, started_at=100.0)


@pytest.mark.parametrize("fields", [{"etcd_data_id": ""}, {"etcd_available": False}, {"cluster_synced": False}])
def test_the_group_does_not_start_with_unknown_data_in_etcd(fields: dict[str, Any]) -> None:
    assert decide(STOPPING, CLEAN, **fields) == {}


def test_a_stopped_worker_does_not_start_the_group() -> None:
    assert decide(STOPPING, view(Tier.CACHE, S.STOPPED, should_run=False)) == {}


@pytest.mark.parametrize(
    ("other", "starts"),
    [
        (PhaseReport(2, Phase.CLEAN), True),
        # It has no process and does not start by itself.
        (PhaseReport(2, Phase.STOPPED), True),
        (PhaseReport(2, Phase.FAILED), True),
        (PhaseReport(2, Phase.STOPPING), False),
        (PhaseReport(1, Phase.CLEAN), False),
        (None, False),
    ],
)
def test_the_group_starts_when_no_worker_runs_on_any_node(other: PhaseReport | None, starts: bool) -> None:
    published = {"n1": other} if other else {}
    assert (decide(STOPPING, CLEAN, nodes=("n0", "n1"), published=published) != {}) is starts


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"record": RUNNING}, False),
        ({"record": replace(STOPPING, state=GroupState.RUNNING)}, False),
        ({"record": replace(STOPPING, state=GroupState.FAILED)}, False),
        ({"should_run": False}, False),
        # The key of a killed worker that has left the cache would block the start until its lease ends.
        ({"nodes": ("n1",)}, False),
    ],
)
def test_only_a_restart_of_all_workers_drops_what_this_one_has(changes, expected):
    group = replace(GroupView("cache", STOPPING, ("worker",), GroupKind.CACHE, ("n0", "n1")), **changes)
    assert is_stopping_for_new_ring(READY, group, "n0") is expected

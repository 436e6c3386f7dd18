"""How long a start usually takes, when it is slow, and how far an operation is."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.policy.snapshots import record, serve, snapshot, view
from yrnode.explain.status.operation_progress import (
    SAVED_START_COUNT,
    OperationProgress,
    compute_typical_time,
    estimate_start_time,
    get_component_progress,
    get_group_progress,
)
from yrnode.model.facts import StartTimes
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rank_start import RankStart, StartMarker, StartPhase

S = ComponentState


@given(st.lists(st.floats(0, 1e5), min_size=1, max_size=20))
def test_only_the_last_starts_count(seconds: list[float]) -> None:
    last = seconds[-SAVED_START_COUNT:]
    typical = compute_typical_time(seconds)
    assert typical is not None
    assert min(last) <= typical <= max(last)
    typical = compute_typical_time([1e6] * 30 + last * SAVED_START_COUNT)
    assert typical is not None
    assert typical <= max(last)


@given(st.lists(st.floats(590, 610), min_size=4, max_size=4), st.integers(0, 4))
def test_one_slow_start_has_little_influence(seconds: list[float], at: int) -> None:
    seconds.insert(at, 5000.0)
    typical = compute_typical_time(seconds)
    assert typical is not None
    assert 590 <= typical <= 610


def test_the_typical_time_is_unknown_before_the_first_start() -> None:
    assert compute_typical_time([]) is None


@pytest.mark.parametrize(
    ("elapsed_s", "typical_s", "slow"),
    [(100, None, False), (1199, 600, False), (1200, 600, True), (3, 1, False), (10, 1, False), (11, 1, True)],
)
def test_a_start_is_slow_after_twice_the_typical_time_and_ten_seconds(
    elapsed_s: float, typical_s: float | None, slow: bool
) -> None:
    assert OperationProgress("start", elapsed_s, typical_s).is_slow is slow


@pytest.mark.parametrize("state", ComponentState)
def test_only_a_component_in_transition_has_progress(state: ComponentState) -> None:
    operation = {S.STARTING: "start", S.STOPPING: "stop", S.CLEANING: "clean"}.get(state)
    progress = get_component_progress(view("worker", state, since=40.0), snapshot())
    assert progress == (OperationProgress(operation, 60.0) if operation else None)


def test_a_clean_component_that_waits_has_no_progress() -> None:
    assert get_component_progress(view("worker", S.CLEANING, since=40.0, cleanup_done=True), snapshot()) is None


def test_a_start_shows_its_typical_time_and_activity() -> None:
    rank = view("rank/serve/0", S.STARTING, since=40.0, instance="i2")
    loading = RankStart("i2", position=StartMarker(StartPhase.WEIGHTS, 50))
    s = replace(snapshot(), start_times=StartTimes({rank.name: 7.0}, {}, {rank.name: (loading,)}))
    assert get_component_progress(replace(rank, instance="i3"), s) == OperationProgress("start", 60.0, 7.0)
    progress = get_component_progress(rank, s)
    assert progress == OperationProgress("start", 60.0, 7.0, "loading weights", 50)
    assert progress.is_slow


@pytest.mark.parametrize(
    ("group", "rank", "should_run", "expected"),
    [
        (GroupState.RUNNING, S.READY, True, None),
        (GroupState.FAILED, S.READY, True, None),
        (GroupState.RUNNING, S.STARTING, True, OperationProgress("start", 10.0, 30.0)),
        (GroupState.STOPPING, S.STOPPING, True, OperationProgress("stop", 10.0)),
        # The group does not start again, so only this node counts.
        (GroupState.STOPPING, S.STOPPED, False, None),
        (GroupState.STOPPING, S.STOPPING, False, OperationProgress("stop", 3.0)),
        (GroupState.RUNNING, S.STOPPING, False, OperationProgress("stop", 3.0)),
        (GroupState.FAILED, S.STOPPING, True, OperationProgress("stop", 3.0)),
    ],
)
def test_progress_of_a_group(
    group: GroupState, rank: ComponentState, should_run: bool, expected: OperationProgress | None
) -> None:
    serving = serve(record(group), record_read_at=90.0, should_run=should_run)
    s = snapshot(view("rank/serve/0", rank, since=97.0), group=serving)
    assert get_group_progress(serving, replace(s, start_times=StartTimes({}, {"serve": 30.0}, {}))) == expected


@pytest.mark.parametrize(
    ("components", "groups", "expected"),
    [
        (["worker"], [], 6.0),
        # Components of one tier start together, and with those on other nodes.
        (["rank/serve/0", "rank/serve/1"], [], 110.0),
        (["rank/serve/0", "rank/serve/1"], ["serve"], 130.0),
        # Tiers start one after the other.
        (["worker", "rank/serve/0"], ["serve"], 136.0),
        # The router has never started.
        (["router", "worker"], [], None),
        ([], [], None),
    ],
)
def test_the_estimated_time_of_several_starts(
    components: list[str], groups: list[str], expected: float | None
) -> None:
    times = {"etcd": 2.0, "worker": 6.0, "rank/serve/0": 100.0, "rank/serve/1": 110.0}
    s = replace(snapshot(), start_times=StartTimes(times, {"serve": 130.0}, {}))
    assert estimate_start_time(components, groups, s) == expected


def test_a_component_that_has_died_without_a_daemon_is_not_starting() -> None:
    dead = view("router", S.STARTING, exit_unobserved=True)
    assert get_component_progress(dead, snapshot(dead)) is None

"""A start that makes progress goes on. One that was only working at its limit gets more time next time."""

import math
from dataclasses import replace

import pytest

from tests.policy.snapshots import RANKS, record, serve, snapshot, view
from tests.support.node_state import create_node_state
from yrnode.explain.status.operation_progress import get_component_progress
from yrnode.model.action import ComponentAction
from yrnode.model.check_result import CheckHistory, ok
from yrnode.model.facts import LastProgress
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.policy.components import component, start_limit
from yrnode.policy.group import decision, serving


def late(name, resting_s):
    checks = dict.fromkeys(("process", "processes"), CheckHistory(ok("", resting_s=resting_s)))
    return view(name, ComponentState.STARTING, deadline=50.0, checks=checks)


def get_next_limit(s):
    following = decision.preview_record_update(s.groups["serve"], s).record
    return start_limit.get_limit(view(RANKS[0]), {"serve": serve(following)})


@pytest.mark.parametrize(
    ("rests", "longest_s", "expected"),
    [
        ((0, 0), 0, 120),
        ((30, 5), 0, 120),
        ((30, 10), 0, 60),
        ((0, 0), 60, 240),
        ((30, 30), 60, 120),
        ((0, 0), 240, 480),
    ],
)
def test_the_next_limit_of_a_group(rests, longest_s, expected):
    s = snapshot(*map(late, RANKS, rests), group=serve(record(longest_start_s=longest_s)))
    assert get_next_limit(s) == expected


@pytest.mark.parametrize(("generation", "expected"), [(1, 120), (0, 60)])
def test_the_work_of_another_node_counts(generation, expected):
    s = snapshot(late(RANKS[0], 30))
    report = PhaseReport(generation, Phase.STARTING, is_working=True)
    assert get_next_limit(replace(s, cluster=s.cluster.with_phase_report("serve", "n1", report))) == expected


@pytest.mark.parametrize(
    ("is_working", "waited_s", "is_late"),
    [(False, 129, False), (False, 130, True), (True, 1039, False), (True, 1040, True)],
)
def test_other_nodes_wait_for_the_longer_limit(is_working, waited_s, is_late):
    s = snapshot(group=serve(record(longest_start_s=60, nodes=("n0", "n1"))), now=100 + waited_s)
    report = PhaseReport(1, Phase.STARTING, is_working=is_working)
    s = replace(s, cluster=s.cluster.with_phase_report("serve", "n1", report))
    assert bool(serving.find_failure(s.groups["serve"], s)) is is_late


@pytest.mark.parametrize(("resting_s", "expected"), [(0, 120), (30, 60)])
def test_the_next_deadline_of_a_single_component(resting_s, expected):
    worker = late("worker", resting_s)
    worker = replace(worker, spec=replace(worker.spec, start_timeout_key="datasystem.start_timeout"))
    cause = component.find_failure(worker, snapshot(worker))
    assert cause.message.endswith("raise datasystem.start_timeout")
    state = create_node_state([worker.spec], 0.0)
    state.adopt_component(worker)
    for operation in ("stop", "back-off", "clean", "start"):
        state.apply_action(ComponentAction(ComponentOperation(operation), "worker", cause), 0.0)
    assert state.components["worker"].deadline == expected


def loading(name, *times):
    """A rank that began at 0 s with a limit of 60 s, and has made progress at these times."""
    rank = replace(late(name, 30), deadline=60.0)
    for at in times:
        rank = replace(rank, last_progress=start_limit.add_progress(rank, at))
    return rank


@pytest.mark.parametrize(
    ("times", "longest_s", "ends_at"),
    [
        ((), 0, 60),
        ((1, 2, 3), 0, 60),
        (range(0, 121, 5), 0, 150),
        ((0, 25, 50, 75), 0, 125),
        ((0, 55, 110), 0, 170),
        (range(0, 600, 5), 0, 480),
        (range(0, 600, 5), 120, 480),
    ],
)
def test_the_progress_of_any_rank_extends_the_limit(times, longest_s, ends_at):
    limit_s = start_limit.compute_limit(60, longest_s)
    ranks = [replace(rank, deadline=limit_s) for rank in (loading(RANKS[0]), loading(RANKS[1], *times))]
    before, after = (
        snapshot(*ranks, group=serve(record(longest_start_s=longest_s)), now=now) for now in (ends_at - 1, ends_at)
    )
    assert serving.find_failure(before.groups["serve"], before) is None
    assert f"within {ends_at} s" in serving.find_failure(after.groups["serve"], after).message
    assert get_next_limit(after) == limit_s
    shown = get_component_progress(ranks[0], before)
    assert (shown.limit_s, shown.max_limit_s) == (ends_at, 480 if ends_at > limit_s else None)


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ({"n1": PhaseReport(1, Phase.STARTING, is_progressing=True)}, math.inf),
        ({"n1": PhaseReport(1, Phase.READY, is_progressing=True)}, math.inf),
        ({"n1": PhaseReport(0, Phase.STARTING, is_progressing=True)}, 100),
        ({"n1": PhaseReport(1, Phase.STARTING)}, 100),
        ({}, 130),
    ],
)
def test_a_rank_waits_for_the_load_on_another_node(reports, expected):
    group = serve(record(nodes=("n1",)), progress_until=math.inf)
    cluster = replace(snapshot().cluster, reports_by_group={"serve": reports})
    until = start_limit.follow_remote_progress(group, cluster, "n0", 60, 100)
    s = snapshot(loading(RANKS[0]), group=replace(group, progress_until=until))
    assert (until, start_limit.is_overdue(s.components[RANKS[0]], s)) == (expected, expected == 100)


@pytest.mark.parametrize(("at", "is_published"), [(71, True), (70, False)])
def test_a_node_publishes_its_progress(at, is_published):
    s = snapshot(replace(loading(RANKS[0]), last_progress=LastProgress(at, 30)))
    assert s.cluster.phase_reports("serve")[s.node_name].is_progressing is is_published

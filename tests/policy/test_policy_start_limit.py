"""A start that was still working at its limit gets more time at its next attempt."""

from dataclasses import replace

import pytest

from tests.policy.snapshots import RANKS, record, serve, snapshot, view
from tests.support.node_state import create_node_state
from yrnode.model.action import ComponentAction
from yrnode.model.check_result import CheckHistory, ok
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

"""Calibration, confirmation, speed, and what follows from wrong answers."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce

import pytest

from tests.policy.snapshots import PASSED, record, serve, snapshot, view
from yrnode.explain.incidents.node_health import build_health
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import RolloutState
from yrnode.model.spec import CheckSpec
from yrnode.policy.components import component, phase
from yrnode.policy.ranks import calibration, speed
from yrnode.policy.ranks.calibration import Calibration, Outcome
from yrnode.policy.ranks.speed import SpeedHistory, Timing
from yrnode.policy.revisions import trial

OUTCOMES = {"+": Outcome.RIGHT, "-": Outcome.WRONG, "u": Outcome.UNFIT, "?": Outcome.UNANSWERED}
ONE_KIND = CheckHistory(fail("facts", broken=1), failing=True, passed=True, failing_since=90.0)
COLLAPSE = replace(ONE_KIND, last_result=fail("words, digits", broken=2, collapsed=1))
ON_TRIAL = RolloutState("2-bbbbbbbb", 1, "1-aaaaaaaa")


def parse(text: str) -> list[Outcome]:
    return [OUTCOMES[sign] for sign in text]


def create_rank(
    history: CheckHistory, *, acts: bool = False, off_reason: str | None = None, **fields: object
) -> ComponentView:
    rank = view("rank/serve/0", checks={"answers": history}, **fields)
    check = CheckSpec(
        "answers", period_s=1.0, timeout_s=1.0, triggers_restart=acts, is_signal=True, off_reason=off_reason
    )
    return replace(rank, spec=replace(rank.spec, checks=(*rank.spec.checks, check)))


@pytest.mark.parametrize(
    ("answers", "passed", "failed"),
    [
        ("+" * 58, False, False),
        ("+" * 59, True, False),
        ("-" + "+" * 59, True, False),
        ("-" + "+" * 58 + "-" + "+" * 9, False, True),
        ("uu", False, True),
        ("?" * 9 + "+" * 59 + "-" * 9, True, False),
    ],
)
def test_calibration(answers: str, passed: bool, failed: bool) -> None:
    result = reduce(Calibration.add, parse(answers), Calibration())
    assert (result.has_passed, result.has_failed) == (passed, failed)


@pytest.mark.parametrize(
    ("answers", "weight", "previous", "broken"),
    [
        ({"a": "-------+", "b": "++"}, 59, "", "a"),
        ({"a": "------++"}, 59, "", ""),
        ({"a": "----????", "b": "uuuuuuuu"}, 59, "", ""),
        ({"a": "-" * 8, "b": "-" * 8, "c": "++"}, 3, "", ""),
        ({"a": "-" * 8, "b": "++"}, 9, "", "a"),
        ({"a": "-" * 8, "b": "-" * 8, "c": "-" * 8}, 3, "", "abc"),
        ({"a": "++++++--", "b": "+++++++-", "c": "??"}, 3, "abc", "ac"),
    ],
)
def test_confirmation(answers: dict[str, str], weight: int, previous: str, broken: str) -> None:
    outcomes = {kind: parse(text) for kind, text in answers.items()}
    assert calibration.find_broken_kinds(outcomes, dict.fromkeys(answers, weight), previous) == list(broken)


@pytest.mark.parametrize(
    ("history", "acts", "problem", "interrupts", "failure"),
    [
        (PASSED, True, None, "", None),
        (ONE_KIND, False, Reason.WRONG_ANSWERS, "", None),
        (ONE_KIND, True, Reason.WRONG_ANSWERS, "", None),
        (COLLAPSE, False, Reason.WRONG_ANSWERS, "serve", None),
        (COLLAPSE, True, Reason.WRONG_ANSWERS, "serve", Reason.MODEL_COLLAPSED),
    ],
)
def test_only_a_collapse_ends_the_service_and_only_act_restarts(
    history: CheckHistory, acts: bool, problem: Reason | None, interrupts: str, failure: Reason | None
) -> None:
    state = snapshot(rank := create_rank(history, acts=acts))
    problems = [(found.cause.reason, found.interrupts) for found in build_health(state).problems]
    assert problems == ([(problem, interrupts)] if problem else [])
    cause = component.find_failure(rank, state)
    assert (cause and cause.reason) is failure


@pytest.mark.parametrize(("ready_at", "restarts"), [(80.0, False), (-600.0, True)])
def test_a_restart_that_has_not_helped_is_not_repeated(ready_at: float, restarts: bool) -> None:
    rank = create_rank(COLLAPSE, acts=True, state=ComponentState.UNHEALTHY, ready_at=ready_at)
    state = snapshot(rank, group=serve(record(cause=Cause(Reason.MODEL_COLLAPSED, "gives wrong answers"))))
    assert component.find_health_problem(rank, state)
    assert bool(component.find_failure(rank, state)) is restarts


@pytest.mark.parametrize(
    ("rank", "rollout", "awaits", "fails"),
    [
        (create_rank(CheckHistory()), ON_TRIAL, True, False),
        (create_rank(CheckHistory()), RolloutState(), False, False),
        (create_rank(CheckHistory(), off_reason="switched off"), ON_TRIAL, False, False),
        (create_rank(PASSED), ON_TRIAL, False, False),
        (create_rank(ONE_KIND), ON_TRIAL, False, True),
        (create_rank(ONE_KIND), RolloutState(), False, False),
        (create_rank(ONE_KIND, generation=0), ON_TRIAL, False, False),
    ],
)
def test_a_new_revision_has_to_pass(rank: ComponentView, rollout: RolloutState, awaits: bool, fails: bool) -> None:
    state = snapshot(rank, group=(group := serve(record(rollout=rollout))))
    report = phase.build_report(group, state)
    assert (report.awaits_probes, report.fails_probes) == (awaits, fails)
    assert bool(trial.find_group_failure(group, None, state)) is fails


@pytest.mark.parametrize(
    ("load", "seconds", "is_slow"),
    [(0, 0.5, False), (0, 0.7, True), (9, 2.5, False), (9, 3.5, True), (20, 5.0, False), (20, 7.0, True)],
)
def test_a_time_is_compared_with_those_at_a_similar_load(load: int, seconds: float, is_slow: bool) -> None:
    history = reduce(SpeedHistory.add, [Timing(0, 0.2), Timing(12, 1.0)] * speed.REQUIRED_TIMINGS, SpeedHistory())
    assert speed.is_slow(seconds, history.find_usual_time(load)) is is_slow


def test_few_or_tiny_times_prove_nothing() -> None:
    assert SpeedHistory().add(Timing(0, 0.2)).find_usual_time(0) is None
    assert not speed.is_slow(0.05, 0.005)


@pytest.mark.parametrize(
    ("replica", "is_as_slow"), [(Timing(4, 1.5), True), (Timing(4, 0.3), False), (Timing(60, 2.0), False)]
)
def test_a_replica_excuses_only_at_a_similar_load(replica: Timing, is_as_slow: bool) -> None:
    assert speed.is_as_slow(replica, Timing(4, 2.0)) is is_as_slow

"""What yrnode concludes from an engine's metrics, compared with what the model of the engine has really done."""

from random import Random

import pytest

from tests.programs.checks.engine_model import ROUTER_PERIOD_S, TICKS_PER_S, EngineModel, Request

SEEDS = (*range(20), 43, 45)
"""The last two have a long pause between tests, and a router's test that is held back for long."""
SAMPLE_S = 3
"""The period of the samples, and their longest delay."""


@pytest.fixture(params=SEEDS)
def engine(request):
    random = Random(request.param)
    return EngineModel(random, routers=random.choice((0, 1, 3)), doubles=random.random() < 0.3)


def test_the_figures_are_exactly_those_of_the_clients(engine):
    engine.run(4)
    engine.run(60, clients_per_s=engine.random.choice((0.3, 3)), tests_per_s=3)
    engine.run(10)
    assert engine.true["test", "tokens"] > 0 < engine.true["client", "tokens"]
    assert engine.shown.requests == engine.true["client", "requests"]
    assert engine.shown.tokens == engine.true["client", "tokens"]


def test_tests_are_no_traffic_even_if_they_begin_before_the_first_sample(engine):
    engine.is_read = False
    engine.run(engine.random.randint(0, 9), tests_per_s=4)
    engine.is_read = True
    engine.run(60, tests_per_s=4)
    assert (engine.shown.requests, engine.shown.tokens) == (0, 0)
    assert engine.activity.worked_for_clients_at < 0


def test_answered_tests_do_not_hide_stuck_clients(engine):
    engine.stuck = 9
    engine.run(20, clients_per_s=2, tests_per_s=0.5)
    engine.run(30, tests_per_s=0.5)

    def check():
        # The first test of a router after the last client may still be taken for one.
        true_s = engine.now - engine.worked_for_clients_at
        assert engine.activity.get_requests_stalled_s(engine.now) >= true_s - ROUTER_PERIOD_S - SAMPLE_S

    engine.run(60, tests_per_s=0.5, check=check)
    assert engine.activity.are_only_tests_answered(engine.now)


def test_withdrawn_tests_do_not_hide_a_hang(engine):
    engine.run(20, clients_per_s=5, tests_per_s=2)
    engine.hangs = True
    engine.run(60, clients_per_s=1, tests_per_s=1)
    assert engine.activity.get_stalled_s(engine.now) >= 60 - SAMPLE_S


@pytest.mark.parametrize("work", [{"chunks": 99}, {"tokens": 99}], ids=["prompt", "answer"])
def test_tests_that_wait_behind_slow_steps_explain_none_of_them(engine, work):
    engine.seats, engine.step_ticks = 1, engine.random.randint(10, 70)
    engine.queue += [Request("client", 99, **work) for _ in range(engine.random.choice((1, 3)))]

    def check():
        assert engine.activity.get_requests_stalled_s(engine.now) < engine.activity.stall_threshold_s

    engine.run(90, tests_per_s=0.3, check=check)
    assert not engine.true["test", "tokens"]


def test_clients_that_have_just_missed_a_slow_step_of_tests_are_not_stuck(engine):
    step_s = engine.random.randint(6, 9)
    engine.step_ticks = step_s * TICKS_PER_S

    def check():
        assert not engine.activity.are_only_tests_answered(engine.now)

    for _ in range(5):
        engine.stuck = 4
        engine.run(step_s, tests_per_s=0.5, check=check)
        engine.stuck = 0
        engine.queue += [Request("client", 64, 2) for _ in range(4)]
        engine.run(3 * step_s, tests_per_s=0.5, check=check)
    assert engine.true["test", "tokens"] > 0 < engine.true["client", "tokens"]


def test_a_test_that_is_stuck_too_makes_no_step_look_slow(engine):
    engine.stuck = 4
    verdicts = []
    with engine.activity.tests.ledger.count():
        for _ in range(4):
            engine.send_test()
            engine.run(5, check=lambda: verdicts.append(engine.activity.are_only_tests_answered(engine.now)))
    assert any(verdicts)

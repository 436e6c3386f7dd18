"""A request that others overtake is found. A long queue is not mistaken for one."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from yrnode.programs.vllm.checks.engine_activity import OvertakenRequests

Requests = list[tuple[float, float]]
"""The arrival of each, and its time to the first token."""
STUCK: Requests = [(0, math.inf)]
LIGHT: Requests = [(1.5 * n, 0.02) for n in range(200)]


def measure_age(requests: Requests, until: int = 200, tests=lambda now: 0) -> float:
    overtaken = OvertakenRequests()
    for now in range(until + 1):
        waiting = sum(at <= now < at + wait_s for at, wait_s in requests)
        answered_wait_s = sum(wait_s for at, wait_s in requests if at + wait_s <= now)
        overtaken.add_sample(waiting, answered_wait_s, now, tests(now))
    return overtaken.waited_s


@pytest.mark.parametrize(
    ("requests", "age_s"),
    [
        pytest.param(STUCK + LIGHT, 197, id="light traffic"),
        pytest.param(STUCK + [(n / 10, 0.05) for n in range(3000)], 100, id="ten requests per second"),
        pytest.param([(0, 150), *LIGHT], 0, id="answered in the end"),
        pytest.param([(n, 90) for n in range(300)], 0, id="long queue"),
        pytest.param([(n / 2, 0.5) for n in range(600)], 0, id="always another one waits"),
        pytest.param(STUCK, 0, id="no other is answered"),
    ],
)
def test_the_age_of_the_oldest_request(requests: Requests, age_s: float) -> None:
    assert measure_age(requests) == pytest.approx(age_s, abs=2)


def test_a_test_in_flight_neither_ends_nor_begins_a_wait():
    assert measure_age(STUCK + LIGHT, tests=lambda now: int(now % 10 == 5)) == measure_age(STUCK + LIGHT)
    between_samples = [(at + 0.1, wait_s) for at, wait_s in LIGHT]
    assert measure_age(STUCK + between_samples) > 190
    assert measure_age(STUCK + between_samples, tests=lambda now: 1) == 0


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(1, 40))))
def test_the_age_is_never_overestimated(requests: Requests) -> None:
    assert measure_age(requests, 40) <= max((40 - at for at, wait_s in requests if at + wait_s > 40), default=0)

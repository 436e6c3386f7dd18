"""When periodic work is due."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.waiting import scale, until
from yrnode.model.check_result import CheckHistory, CheckResult, ok
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.node.runner.prober import Prober
from yrnode.programs import health_checks
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.util.scheduling import COMPONENTS_PER_OFFSET, compute_delay, spread_offsets, wait_turn

PERIODS = st.sampled_from((0.1, 0.5, 1.0, 2.0, 5.0, 7.3, 30.0))
OFFSETS = st.floats(0.0, 1.0)
MOMENTS = st.floats(0.0, 1e8)


@given(MOMENTS, PERIODS, OFFSETS)
def test_the_delay_is_between_half_a_period_and_one_and_a_half(now: float, period: float, offset: float) -> None:
    assert period * 0.499 <= compute_delay(now, period, offset) <= period * 1.501


@given(MOMENTS, PERIODS, OFFSETS, st.floats(0.0, 0.49))
def test_fast_work_is_due_once_per_period(now: float, period: float, offset: float, took: float) -> None:
    turn = now + compute_delay(now, period, offset)
    assert turn + took * period + compute_delay(turn + took * period, period, offset) == pytest.approx(
        turn + period, abs=1e-6
    )


@given(MOMENTS, MOMENTS, OFFSETS)
def test_work_with_the_same_period_is_due_together(one: float, other: float, offset: float) -> None:
    apart = (one + compute_delay(one, 2.0, offset)) - (other + compute_delay(other, 2.0, offset))
    assert apart / 2.0 == pytest.approx(round(apart / 2.0), abs=1e-6)


def test_few_components_share_an_offset_and_the_offsets_are_spread() -> None:
    shared = Counter(itertools.islice(spread_offsets(), 16 * COMPONENTS_PER_OFFSET))
    assert set(shared.values()) == {COMPONENTS_PER_OFFSET}
    found = sorted(shared)
    assert min(b - a for a, b in itertools.pairwise([*found, found[0] + 1.0])) > 0.02
    assert all(0.0 <= offset < 1.0 for offset in found)


async def test_tasks_that_are_due_together_continue_one_per_iteration_of_the_loop() -> None:
    done = list[int]()
    loop, counts = asyncio.get_running_loop(), list[int]()

    async def due(i: int) -> None:
        await wait_turn(0.05)
        done.append(i)

    def step() -> None:
        counts.append(len(done))
        if len(done) < 9:
            loop.call_soon(step)

    tasks = [asyncio.create_task(due(i)) for i in range(10)]
    loop.call_soon(step)
    await asyncio.sleep(0)
    tasks[3].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert done == [0, 1, 2, 4, 5, 6, 7, 8, 9]
    assert max(b - a for a, b in itertools.pairwise(counts)) == 1


async def test_a_task_sleeps_through_the_turns_at_which_it_is_not_needed() -> None:
    answers = [True, False, False]
    await asyncio.wait_for(wait_turn(0.01, is_needed=answers.pop), scale(30))
    assert not answers
    with pytest.raises(IndexError):
        await asyncio.wait_for(wait_turn(0.01, is_needed=answers.pop), scale(30))


async def test_the_checks_of_a_component_begin_in_different_iterations_of_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    began: list[int] = []
    step, ended = 0, asyncio.Event()
    loop = asyncio.get_running_loop()

    def count() -> None:
        nonlocal step
        step += 1
        if not ended.is_set():
            loop.call_soon(count)

    class CountedCheck(Check):
        async def probe(self, subject: CheckSubject) -> CheckResult:
            began.append(step)
            return ok("fine")

    monkeypatch.setattr(health_checks, "create_check", lambda _, spec, context: CountedCheck(spec, context))
    checks = tuple(CheckSpec(f"check{i}", period_s=0.1, timeout_s=1.0) for i in range(6))
    spec = ComponentSpec("c", "x", Tier.CACHE, (), {}, Path("/x"), Path("/x"), checks=checks)
    tallies = {c.name: CheckHistory(passed=True) for c in checks}
    instance, context = SimpleNamespace(spec=spec, id="i1", pid=1), Mock()
    prober = Prober(instance, context, lambda *_: None, lambda: tallies, 0.0)  # type: ignore[arg-type]
    try:
        loop.call_soon(count)
        await until(lambda: len(began) >= 4 * len(checks))
    finally:
        ended.set()
        await prober.close()
    # only the first round of an instance does not wait for turns
    due = began[len(checks) :]
    assert len(set(due)) == len(due)

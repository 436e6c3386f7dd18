"""Recoveries inside the engines under random faults, and without each of their rules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from tests.simulation.faults import ALL_FAULTS, FAULTS_S, run_faults
from tests.simulation.invariants import InvariantViolation
from tests.simulation.mutants import Mutant
from tests.simulation.processes import GROUP
from tests.simulation.recovery.cluster import EngineFaults, TolerantCluster
from tests.simulation.seeds import choose_seeds, describe, find_violation, with_seeds
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import ok
from yrnode.model.engine_recovery import EngineState
from yrnode.model.facts import GroupView
from yrnode.model.snapshot import Snapshot
from yrnode.policy.ranks import engine_recovery

pytestmark = pytest.mark.timeout(600)

FAULTS = [kind for kind in ALL_FAULTS if kind != "node_leaves_cluster_file"]
FAULTS += ["engines_raise"] * 6 + ["recovery_fails"] * 3 + ["recovery_is_disturbed"] * 15
SEEDS_PER_TEST = 100


def simulate(seed: int, kinds: Sequence[str], count: int, *, can_scale_down: bool = True) -> TolerantCluster:
    cluster = TolerantCluster(4, seed, can_scale_down=can_scale_down)
    final = run_faults(cluster, EngineFaults(cluster, FAULTS_S, kinds), count)
    if final[GROUP] == "serving" and not cluster.get_engines(cluster.record.generation).serve_request():
        cluster.fail(f"G: {GROUP} counts as serving, but its engines do not")
    return cluster


def expect_one_recovery(seed: int, kind: str, instruction: str) -> None:
    cluster = simulate(seed, [kind], 1)
    if (cluster.record.generation, cluster.completed) != (1, [instruction]):
        cluster.fail(f"B: {kind} has led to generation {cluster.record.generation}, after {cluster.completed}")


@pytest.mark.long
@pytest.mark.parametrize("first", choose_seeds(200)[::SEEDS_PER_TEST])
def test_random_faults(first: int) -> None:
    completed: Counter[str] = Counter()
    for seed in range(first, first + SEEDS_PER_TEST):
        try:
            completed.update(simulate(seed, FAULTS, 1 + seed % 6, can_scale_down=seed % 5 > 0).completed)
        except InvariantViolation as violation:
            pytest.fail(describe(violation), pytrace=False)
    # A protocol that always restarts would violate no invariant.
    assert min(completed["retry"], completed["scale_down"]) > SEEDS_PER_TEST / 4


@with_seeds(15, fast=3)
@pytest.mark.parametrize(
    ("kind", "instruction"), [("engines_raise", "retry"), ("rank_exits", "scale_down"), ("rank_hangs", "scale_down")]
)
def test_a_single_fault_restarts_nothing(kind: str, instruction: str, seeds: range) -> None:
    for seed in seeds:
        expect_one_recovery(seed, kind, instruction)


@with_seeds(15, fast=3)
@pytest.mark.parametrize(("kind", "can_scale_down"), [("recovery_fails", True), ("rank_exits", False)])
def test_a_fault_without_a_recovery_causes_one_restart(kind: str, can_scale_down: bool, seeds: range) -> None:
    for seed in seeds:
        cluster = simulate(seed, [kind], 1, can_scale_down=can_scale_down)
        assert (cluster.record.generation, cluster.completed) == (2, [])


def test_a_stop_that_could_not_be_written_is_no_failure_for_the_next_daemon() -> None:
    history = simulate(1685, FAULTS, 6, can_scale_down=False).history
    assert any("start after a shutdown" in line for line in history)


Patch = Callable[[pytest.MonkeyPatch], None]


def change_result(name: str, change: Callable[..., object]) -> Patch:
    """`change` gets the result of a function of the policy, and the group."""
    original = getattr(engine_recovery, name)
    return lambda patch: patch.setattr(
        engine_recovery, name, lambda group, *more: change(original(group, *more), group)
    )


def change_attempt(**fields: object) -> Patch:
    return change_result("_begin_attempt", lambda step, _: step and replace(step, **fields))


def change_poll(**fields: object) -> Patch:
    return change_result("_get_poll", lambda poll, _: replace(poll, **fields))


def trust_the_mask(patch: pytest.MonkeyPatch) -> None:
    def find_lost_rank(group: GroupView, snapshot: Snapshot) -> engine_recovery.Step:
        statuses = engine_recovery._get_statuses(group, snapshot)
        masked = [f"rank/{GROUP}/n{number}" for status in statuses.values() for number in status.unreachable_ranks]
        return engine_recovery._record_loss(group, masked, Cause(Reason.EXITED, ""), snapshot) if masked else None

    patch.setattr(engine_recovery, "_find_lost_rank", find_lost_rank)


def send_early(patch: pytest.MonkeyPatch) -> None:
    original = engine_recovery.are_all_engines
    patch.setattr(
        engine_recovery, "are_all_engines", lambda s, *more: s is EngineState.UNHEALTHY or original(s, *more)
    )


def inject(*kinds: str, can_scale_down: bool = True) -> Callable[[int], object]:
    return lambda seed: simulate(seed, kinds, 3, can_scale_down=can_scale_down)


def lose_one_rank(seed: int) -> None:
    expect_one_recovery(seed, "rank_exits", "scale_down")


MUTANTS = [
    Mutant("attempts share a request ID", "Q", inject("engines_raise", "rank_exits"), change_attempt(request_id="1")),
    Mutant(
        "every version can scale down",
        "Q",
        inject("rank_exits", can_scale_down=False),
        change_poll(can_scale_down=True),
    ),
    Mutant("a masked rank is lost", "R", inject("engines_raise"), trust_the_mask),
    Mutant("healthy engines need no test request", "S", inject("recovery_fails"), change_poll(completion=ok(""))),
    Mutant("there is no time limit", "T", inject("recovery_fails"), change_result("_find_timeout", lambda *_: None)),
    Mutant("an attempt does not wait for all engines", "B", lose_one_rank, send_early),
    Mutant("a lost master is not replaced", "B", lose_one_rank, change_attempt(store_port=None)),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_is_detected(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant.apply(monkeypatch)
    assert next(filter(None, (find_violation(mutant, seed) for seed in range(50))), "").startswith(mutant.violates)

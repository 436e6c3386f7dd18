"""The group protocol under random faults. To repeat a failed seed and print its history, run

YRNODE_SIM_SEED=<seed> YRNODE_SIM_NODES=<nodes> pytest tests/simulation -k replay -s
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise

import pytest

from tests.simulation.faults import ALL_FAULTS, WITHOUT_OPERATORS, simulate
from tests.simulation.invariants import InvariantViolation
from tests.simulation.mutants import MUTANTS, Mutant
from tests.simulation.scenarios import SCENARIOS, Scenario, miss_a_pause, start_second_ring, use_outdated_fence
from tests.simulation.seeds import choose_seeds, describe, find_violation, with_seeds
from tests.simulation.simulated_cluster import SyncRules

SEEDS_PER_TEST = 50
pytestmark = pytest.mark.timeout(600)


def run_seed(seed: int, nodes: int, rules: SyncRules | None = None) -> dict[str, str]:
    # Without operators, every stop needs a failure as its reason.
    kinds = WITHOUT_OPERATORS if seed % 3 == 0 else ALL_FAULTS
    return simulate(seed, nodes, kinds, 1 + seed % 6, coupled=seed % 4 == 1, rules=rules)


def run_seeds(seeds: range, nodes: int) -> Counter[str]:
    final_states: Counter[str] = Counter()
    for seed in seeds:
        try:
            final_states.update(run_seed(seed, nodes).values())
        except InvariantViolation as violation:
            command = f"YRNODE_SIM_SEED={seed} YRNODE_SIM_NODES={nodes} pytest tests/simulation -k replay -s"
            pytest.fail(describe(violation, command), pytrace=False)
    return final_states


def split_seeds(count: int, fast: int) -> Iterator[object]:
    """A range of seeds for each test. Those after the `fast` ones are marked `long`."""
    seeds = choose_seeds(count)
    for start, end in pairwise(sorted({*range(0, len(seeds), SEEDS_PER_TEST), fast, len(seeds)})):
        yield pytest.param(seeds[start:end], marks=pytest.mark.long if start >= fast else (), id=str(seeds[start]))


@pytest.mark.parametrize("seeds", list(split_seeds(300, fast=12)))
def test_eight_nodes(seeds: range) -> None:
    final_states = run_seeds(seeds, 8)
    # A protocol that fails or waits after every fault would violate no invariant.
    assert final_states["serving"] > 0.8 * final_states.total()


@pytest.mark.parametrize("seeds", list(split_seeds(100, fast=0)))
def test_no_decision_depends_on_the_culprit(seeds: range) -> None:
    for seed in seeds:
        run_seed(seed, 3, SyncRules(compares_decisions=True))


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", range(2))
def test_256_nodes(seed: int) -> None:
    run_seeds(range(seed, seed + 1), 256)


@with_seeds(25, fast=3)
@pytest.mark.parametrize("name", SCENARIOS)
def test_faults_that_broke_weaker_protocols(name: str, seeds: range) -> None:
    scenario: Scenario = SCENARIOS[name]
    for seed in seeds:
        try:
            options = {"early": scenario.early, "coupled": scenario.coupled}
            simulate(seed, scenario.nodes, scenario.kinds, scenario.count, **options)
        except InvariantViolation as violation:
            pytest.fail(describe(violation), pytrace=False)


@pytest.mark.parametrize("scenario", [use_outdated_fence, miss_a_pause, start_second_ring])
def test_faults_at_a_critical_moment(scenario: Callable[[int], None]) -> None:
    for seed in range(25):
        scenario(seed)


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_is_detected(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant.apply(monkeypatch)
    violations = (find_violation(mutant, seed) for seed in range(150))
    detected = next(filter(None, violations), None)
    assert detected is not None
    assert detected.startswith(mutant.violates)


def test_replay() -> None:
    seed, nodes = int(os.environ.get("YRNODE_SIM_SEED", "0")), int(os.environ.get("YRNODE_SIM_NODES", "8"))
    try:
        print(run_seed(seed, nodes))
    except InvariantViolation as violation:
        pytest.fail(describe(violation, lines=10_000), pytrace=False)

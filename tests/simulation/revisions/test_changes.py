"""Apply, rollout and return with a fault in the middle. To repeat a failed seed and print its history, run

YRNODE_SIM_SEED=<seed> pytest tests/simulation/revisions -k replay
"""

from __future__ import annotations

import os
from functools import partial

import pytest

from tests.simulation.mutants import Mutant
from tests.simulation.revisions.faults import FAULTS, STEP_FAULTS, simulate_new_models, simulate_seed
from tests.simulation.revisions.mutants import MUTANTS
from tests.simulation.revisions.steps import Step
from tests.simulation.seeds import check_mutant, choose_seeds, count_outcomes

pytestmark = pytest.mark.timeout(600)


run_seeds = partial(count_outcomes, simulate_seed, "revisions")


@pytest.mark.long
def test_faults_in_every_step() -> None:
    counts = run_seeds(range(100))
    assert [step for step in Step if sum(counts[step, fault] for fault in FAULTS) < 3] == []
    assert [fault for fault in FAULTS if sum(counts[step, fault] for step in Step) < 3] == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_new_models_find_no_wrong_blocks(seed: int) -> None:
    assert simulate_new_models(seed)[Step.STOPPING]


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_every_fault_in_every_step() -> None:
    counts = run_seeds(choose_seeds(2000))
    assert [pair for pair in STEP_FAULTS if counts[pair] < 3] == []
    assert counts[Step.RETURN_STOPPING] > 400
    assert counts[Step.WITHDRAWN] > 100


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_is_detected(mutant: Mutant) -> None:
    check_mutant(mutant, range(50))


RARE_SEEDS = {
    215: "a replaced node records which blocks its group has left",
    429: "an unchanged group waits at its start for one that has other blocks by now",
    475: "a node that has left a group does not count as replaced when etcd is restored",
    593: "a group cannot roll back to devices that an earlier rollout has given to another",
    760: "a new format waits for a group whose restart etcd has lost",
    1220: "a restored etcd has the record of a removed group",
}


@pytest.mark.parametrize("seed", RARE_SEEDS, ids=RARE_SEEDS.get)
def test_rare_sequences(seed: int) -> None:
    run_seeds([seed])


def test_replay() -> None:
    run_seeds([int(os.environ.get("YRNODE_SIM_SEED", "0"))], lines=10_000)

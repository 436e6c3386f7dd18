"""Lost nodes and their replacements. To repeat a failed seed and print its history, run

YRNODE_SIM_SEED=<seed> pytest tests/simulation/spares -k replay
"""

from __future__ import annotations

import os
from functools import partial

import pytest

from tests.simulation.mutants import Mutant
from tests.simulation.seeds import check_mutant, choose_seeds, count_outcomes
from tests.simulation.spares.mutants import MUTANTS
from tests.simulation.spares.scenarios import REPLACED_LOSSES, simulate_seed

pytestmark = pytest.mark.timeout(600)


run_seeds = partial(count_outcomes, simulate_seed, "spares")


@pytest.mark.long
def test_every_kind_of_loss() -> None:
    counts = run_seeds(range(22))
    assert [loss for loss in (*REPLACED_LOSSES, "replace_running") if counts[loss, True] < 2] == []


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_many_losses() -> None:
    run_seeds(choose_seeds(150))


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_is_detected(mutant: Mutant) -> None:
    check_mutant(mutant, range(25))


def test_a_group_begins_anew_if_etcd_is_emptied_before_its_spare_has_the_record() -> None:
    run_seeds([33])


def test_replay() -> None:
    run_seeds([int(os.environ.get("YRNODE_SIM_SEED", "0"))], lines=10_000)

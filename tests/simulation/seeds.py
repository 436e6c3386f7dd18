"""Run the seeds of a simulation. Fixed seeds rarely fail alone, so `make test` runs only the first ones."""

import os
from collections import Counter
from collections.abc import Callable, Iterable

import pytest

from tests.simulation.invariants import InvariantViolation
from tests.simulation.mutants import Mutant

HISTORY_LINES = 60
FIRST_SEED = int(os.environ.get("YRNODE_SIM_FIRST_SEED", "0"))


def choose_seeds(count: int) -> range:
    """`YRNODE_SIM_FIRST_SEED` gives new ones, and `YRNODE_SIM_SEEDS` more of them."""
    return range(FIRST_SEED, FIRST_SEED + int(os.environ.get("YRNODE_SIM_SEEDS", count)))


def with_seeds(count: int, fast: int) -> pytest.MarkDecorator:
    """Run a test twice, with a range as its argument `seeds`. The seeds after the `fast` ones are marked `long`."""
    later = pytest.param(range(fast, count), marks=pytest.mark.long)
    return pytest.mark.parametrize("seeds", [range(fast), later], ids=["first", "later"])


def describe(violation: InvariantViolation, command: str = "", lines: int = HISTORY_LINES) -> str:
    return "\n".join([*violation.history[-lines:], str(violation), command])


def find_violation(mutant: Mutant, seed: int) -> str:
    try:
        mutant.run(seed)
    except InvariantViolation as violation:
        return str(violation)
    return ""


def count_outcomes(
    simulate: Callable[[int], Counter[object]], folder: str, seeds: Iterable[int], lines: int = HISTORY_LINES
) -> Counter[object]:
    """At a violation, fail with the history and the command that repeats the seed."""
    counts: Counter[object] = Counter()
    for seed in seeds:
        try:
            counts += simulate(seed)
        except InvariantViolation as violation:
            command = f"YRNODE_SIM_SEED={seed} pytest tests/simulation/{folder} -k replay"
            pytest.fail(describe(violation, command, lines), pytrace=False)
    return counts


def check_mutant(mutant: Mutant, seeds: range) -> None:
    """One of the seeds violates the mutant's invariant, and passes without the mutant."""
    for seed in seeds:
        with pytest.MonkeyPatch.context() as patch:
            mutant.apply(patch)
            violation = find_violation(mutant, seed)
        if violation:
            break
    assert violation.startswith(mutant.violates), violation
    assert (unmutated := find_violation(mutant, seed)) == "", unmutated

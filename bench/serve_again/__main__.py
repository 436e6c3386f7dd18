"""`make bench ONLY=serve-again`: how soon a real vLLM answers again after a fault.

The rows and their targets are `SERVE_AGAIN` in bench/contract.py. `ONLY=serve-again-hang` measures one row,
`ONLY=serve-again-ascend` those of vllm-ascend, and `ARGS="--pairs 1"` shortens the comparisons.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Callable, Iterator, Sequence, Set
from functools import partial
from pathlib import Path

from bench.__main__ import report_rows, run_measurements
from bench.contract import SERVE_AGAIN
from bench.result import Row
from bench.serve_again import ascend, compilation, restarts, weights
from bench.serve_again.engine_recovery import RETRY, SCALE_DOWN, measure_retry, measure_scale_down
from bench.serve_again.lab import Measurements
from tests.support import vllm

ALL, LEFTOVERS = "serve-again", "serve-again-shm"
Measure = Callable[[Measurements, Set[str]], Iterator[Row]]
MEASURES: tuple[tuple[Measure, tuple[str, ...]], ...] = (
    (restarts.measure, restarts.NAMES),
    (weights.measure_loading, tuple(weights.VARIABLES)),
    (compilation.measure_compilation, (compilation.NAME,)),
    (measure_retry, (RETRY,)),
    (measure_scale_down, (SCALE_DOWN,)),
    (ascend.measure, ascend.NAMES),
)
"""The measurements in their order, with the names of their rows."""


def main(argv: Sequence[str] | None = None) -> int:
    """Return 0 if all rows were measured and no shared memory was left, otherwise 1."""
    names = [name for name in SERVE_AGAIN if name != LEFTOVERS]
    sets = {ALL: set(names), ascend.ALL: set(ascend.NAMES)}
    parser = argparse.ArgumentParser(prog=f"make bench ONLY={ALL}")
    parser.add_argument("--only", default=ALL, choices=(*sets, *names))
    parser.add_argument("--pairs", type=int, default=5, metavar="N", help="repetitions of a comparison (default: 5)")
    parser.add_argument("--out", type=Path, default=Path("bench-serve-again.json"))
    args = parser.parse_args(argv)
    selected = sets.get(args.only, {args.only})
    needs_cpu_vllm = not selected <= sets[ascend.ALL]
    if needs_cpu_vllm and not vllm.LAB:
        parser.error("YRNODE_VLLM_LAB is not set; use make")
    lab = Measurements(vllm.lab_env() if needs_cpu_vllm else {}, args.pairs)
    code = report_rows(_measure_rows(lab, selected), args.out)
    return 1 if any(lab.leftovers) else code


def _measure_rows(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    yield from run_measurements([(partial(measure, lab), provided) for measure, provided in MEASURES], names)
    paths = sorted(path for left in lab.leftovers for path in left)
    yield Row(LEFTOVERS, tuple(map(len, lab.leftovers)), note=", ".join(paths))


if __name__ == "__main__":
    # An exception, so that everything that was started is also ended.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(1))
    sys.exit(main())

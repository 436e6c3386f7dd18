"""`python -m bench [--only NAME]`: run the benchmarks, print a table, and write bench.json and bench.about.json."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from pathlib import Path

from bench import alarms, apply, deaths, footprint, groups, stack
from bench.about import describe_environment, describe_load
from bench.contract import LINES, select_rows
from bench.result import Row
from bench.table import format_table

Measure = Callable[[Set[str]], Iterator[Row]]
"""Yields the selected rows, each as soon as it is measured. A second row of the same name replaces the first."""
MEASURES: tuple[tuple[Measure, tuple[str, ...]], ...] = (
    (deaths.measure, deaths.NAMES),
    (groups.measure_8, groups.NAMES_8),
    (groups.measure_64, groups.NAMES_64),
    (groups.measure_256, groups.NAMES_256),
    (apply.measure_8, apply.NAMES_8),
    (apply.measure_256, apply.NAMES_256),
    (stack.cold, stack.NAMES_COLD),
    (stack.measure, stack.NAMES),
    (stack.metrics, stack.NAMES_METRICS),
    (footprint.measure, footprint.NAMES),
    (alarms.measure, alarms.NAMES),
)
"""The measurements in their order, with the names of their rows."""


def main(argv: Sequence[str] | None = None) -> int:
    """Return 0 if all rows were measured, 1 if some could not be, 2 for an unknown name."""
    parser = argparse.ArgumentParser(prog="make bench")
    parser.add_argument("--only", default="", metavar="NAME[,NAME…]")
    parser.add_argument("--out", type=Path, default=Path("bench.json"))
    args = parser.parse_args(argv)
    try:
        names = select_rows(args.only)
    except KeyError:
        print(f"bench: unknown name {args.only!r}; use one of {', '.join(LINES)}", file=sys.stderr)
        return 2
    return report_rows(run_measurements(MEASURES, names), args.out)


def report_rows(measured: Iterable[Row], out: Path) -> int:
    """Write the files and print the table. Return 1 if a row could not be measured, otherwise 0."""
    environment, began = describe_environment(), time.monotonic()
    if warning := describe_load():
        print(f"bench: {warning}", file=sys.stderr)
    rows: dict[str, Row] = {}
    for row in measured:
        rows[row.name] = row
        environment.update(load_after=list(os.getloadavg()), seconds=round(time.monotonic() - began, 1))
        # Written after each row, so that an interrupted run keeps its results.
        out.write_text(json.dumps([row.json() for row in rows.values()], indent=1) + "\n")
        out.with_suffix(".about.json").write_text(json.dumps({"about": environment}, indent=1) + "\n")
    print(format_table(rows.values()))
    return 0 if all(row.samples for row in rows.values()) else 1


def run_measurements(measures: Iterable[tuple[Measure, tuple[str, ...]]], names: Set[str]) -> Iterator[Row]:
    """Yield the rows of all measurements. If one fails, its rows contain the error, and the others continue."""
    for measure, provided in measures:
        selected = names & set(provided)
        if not selected:
            continue
        began, missing = time.monotonic(), [name for name in provided if name in selected]
        print(f"bench: {', '.join(missing)} …", end=" ", file=sys.stderr, flush=True)
        try:
            for row in measure(selected):
                if row.name in selected:
                    missing = [name for name in missing if name != row.name]
                    yield row
        except Exception as e:
            traceback.print_exc()
            yield from (Row(name, (), note=f"could not be measured: {str(e)[:300]!r}") for name in missing)
        print(f"{time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)


if __name__ == "__main__":
    # An exception, so that everything that was started is also ended.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(1))
    sys.exit(main())

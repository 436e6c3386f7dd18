"""`python -m bench.outages`: inject faults under yrnode and two simple probers, and compare what clients get."""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import signal
import sys
import traceback
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from bench.about import ROOT, describe_environment
from bench.outages import report
from bench.outages.deployment import LAYOUTS, Timeouts
from bench.outages.evaluation import evaluate
from bench.outages.faults import FAKE_PROXY_FAULTS
from bench.outages.judge import LOADS
from bench.outages.plan import plan_runs
from bench.outages.trial import SUPERVISORS, Run, run_trial

PAGE = ROOT / "bench/outages/README.md"


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make outages")
    add = parser.add_argument
    add("--only", default="", metavar="REGEX", help="the runs whose FAULT/LAYOUT/LOAD matches")
    add("--layout", choices=LAYOUTS, help="instead of the planned one")
    add("--load", choices=LOADS, help="instead of the planned one")
    add("--supervisors", nargs="+", choices=SUPERVISORS, default=list(SUPERVISORS))
    add("--relay", action="store_true", help="only yrnode, with a relay in every layout and clients that wait")
    add("--kind", choices=["relay"], default="", help="like --relay, with no router behind the relay")
    add("--jobs", type=int, default=4, help="runs at once; probers that still wait do not count")
    add("--seed", type=int, default=1)
    add("--scale", type=float, default=Timeouts.scale, help="of the long timeouts")
    add("--limit", type=float, default=0.0, metavar="SECONDS", help="end each trial earlier, for debugging")
    add("--out", type=Path, default=Path("bench-outages.json"))
    add("--resume", action="store_true", help="keep the results in the file, and run what it lacks")
    add("--repeat", action="store_true", help="keep the results in the file, but run the selected ones again")
    add("--keep", action="store_true", help="keep the logs of the trials")
    add("--list", action="store_true", help="only list the runs")
    add("--report", action="store_true", help="only print the results in the file")
    add("--docs", action="store_true", help=f"only write the results in the file into {PAGE.name}")
    args = parser.parse_args(argv)
    args.relay = args.relay or args.kind == "relay"
    args.supervisors = ["yrnode"] if args.relay else args.supervisors
    return args


def select_runs(args: argparse.Namespace) -> list[Run]:
    planned = (run for run in plan_runs(args.seed) if re.search(args.only, run.name))
    runs = (
        replace(
            run, layout=args.layout or run.layout, load=args.load or run.load, has_relay=args.relay, kind=args.kind
        )
        for run in planned
    )
    if args.kind == "relay":
        runs = (run for run in runs if run.fault.name not in FAKE_PROXY_FAULTS)
    return [run for run in runs if run.layout in run.fault.layouts and run.load in run.fault.loads]


async def measure(runs: Sequence[Run], args: argparse.Namespace, data: dict[str, Any]) -> None:
    """Add the trials to `data`, and write it after each of them."""
    jobs, starting = asyncio.Semaphore(args.jobs), asyncio.Lock()

    async def measure_trial(run: Run, supervisor: str) -> None:
        try:
            record = await run_trial(run, supervisor, Timeouts(args.scale), starting, args.limit, args.keep)
            trial, result = asdict(record), evaluate(record)
            text = f"{result.outage_s:.0f} s without answers, {'' if result.is_cured else 'not '}cured"
        except Exception as error:
            traceback.print_exc()
            trial = {"error": (text := repr(error)[:300])}
        data["runs"].setdefault(run.name, {})[supervisor] = trial
        args.out.with_suffix(".new").write_text(json.dumps(data) + "\n")
        args.out.with_suffix(".new").replace(args.out)
        print(f"outages: {run.name} with {supervisor}: {text}", file=sys.stderr, flush=True)

    async def measure_run(run: Run) -> None:
        done = {name for name, trial in data["runs"].get(run.name, {}).items() if "error" not in trial}
        missing = [name for name in args.supervisors if args.repeat or name not in done]
        async with jobs:
            trials = [asyncio.create_task(measure_trial(run, supervisor)) for supervisor in missing]
            # A prober waits for minutes, and hardly uses the CPU meanwhile.
            await asyncio.gather(*trials[:1])
        await asyncio.gather(*trials)

    await asyncio.gather(*map(measure_run, runs))


def main(argv: Sequence[str] | None = None) -> int:
    """Return 0 if all runs were measured, 1 if some could not be, 2 for wrong arguments."""
    args = parse_arguments(argv)
    runs = select_runs(args)
    if not runs:
        print("outages: no run matches; ARGS=--list shows them", file=sys.stderr)
        return 2
    if args.list:
        print("\n".join(run.name for run in runs))
        return 0
    data = {"about": describe_environment(), "seed": args.seed, "scale": args.scale, "runs": {}}
    is_reporting = args.report or args.docs
    if is_reporting and not args.out.exists():
        print(f"outages: {args.out} does not exist; run make outages first", file=sys.stderr)
        return 2
    if (is_reporting or args.resume or args.repeat) and args.out.exists():
        data = json.loads(args.out.read_text())
    if not is_reporting:
        if (data["seed"], data["scale"]) != (args.seed, args.scale):
            print(f"outages: {args.out} has seed {data['seed']} and scale {data['scale']}", file=sys.stderr)
            return 2
        asyncio.run(measure(runs, args, data))
    text = report.format_report(data)
    if args.docs:
        PAGE.write_text(report.insert_report(PAGE.read_text(), text))
    print(text)
    return int(any("error" in trial for trials in data["runs"].values() for trial in trials.values()))


if __name__ == "__main__":
    # As an interrupt, so that everything that was started is also ended.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())

"""`make week`: run the steps under a client's load, and compare the results with the targets."""

from __future__ import annotations

import argparse
import dataclasses
import json
import random
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from bench.week import evaluation, observation
from bench.week.client import MAX_DURATION_S, Client
from bench.week.plan import PlannedStep, draw_steps, list_episodes, select_steps
from bench.week.record import Step, Week
from bench.week.report import format_report, format_step
from bench.week.site import MODEL, URL, Site

RESULTS = Path("bench-week.json")
REST_S = 3.0
"""Between two steps, so that each lost request belongs to one of them."""
LAST_MESSAGE_S = evaluation.NOTIFY_S
SEED_COUNT = 1_000_000


def run_steps(site: Site, plan: Iterable[PlannedStep], week: Week) -> None:
    """A step that does not finish ends the week."""
    for name, action in plan:
        step = Step(name, time.time())
        week.steps.append(step)
        try:
            action(step)
            if len(site.powered) == len(site.nodes):
                site.wait_for_full_strength()
            time.sleep(REST_S)
        except (AssertionError, subprocess.TimeoutExpired) as e:
            step.problems.append(str(e))
            return
        finally:
            step.ended_at = time.time()
            week.headlines += observation.read_headlines(site, step)
            print(f"week: {time.strftime('%T')} {format_step(week, step)}", file=sys.stderr)
    time.sleep(LAST_MESSAGE_S)


def run_week(site: Site, args: argparse.Namespace, week: Week) -> None:
    episodes = list_episodes(site)
    duration_s = 60 * (args.minutes or 0)
    plan = draw_steps(episodes, args.only, args.seed, duration_s) if duration_s else select_steps(episodes, args.only)
    site.start()
    site.wait_for_full_strength()
    site.wait("the address", site.list_address_holders)
    with Client(site.outside, URL, MODEL, waits=True, max_duration_s=duration_s + MAX_DURATION_S) as client:
        week.requests = client.requests
        run_steps(site, plan, week)
    observation.read_messages(site, week)
    observation.read_availability(site, week)


def save_record(week: Week) -> None:
    RESULTS.write_text(json.dumps(dataclasses.asdict(week), indent=1))


def describe_seed(args: argparse.Namespace) -> str:
    """Return the seed of a random run, and the command that repeats the run."""
    flags = [f"--minutes={args.minutes}", f"--seed={args.seed}"]
    only = [f"ONLY={args.only.replace('$', '$$')}"] if args.only else []
    command = shlex.join(["make", "week", f"KIND={args.kind}", *only, f"ARGS={' '.join(flags)}"])
    return f"seed {args.seed}; to repeat the run: {command}"


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.week", description=__doc__)
    parser.add_argument("--only", default="", metavar="REGEX", help="the steps whose name matches")
    parser.add_argument("--keep", action="store_true", help="keep the logs, also if all targets are met")
    parser.add_argument("--kind", choices=["vllm-router", "relay"], default="vllm-router", help="of the routers")
    parser.add_argument("--minutes", type=int, help="run the steps in a random order for this long")
    parser.add_argument("--seed", type=int, help="of the random order; by default a new one")
    args = parser.parse_args(words)
    if args.minutes is None and args.seed is not None:
        parser.error("--seed needs --minutes")
    if args.minutes is not None and args.minutes < 1:
        parser.error("--minutes must be at least 1")
    if args.seed is None:
        args.seed = random.randrange(SEED_COUNT)
    return args


def main() -> int:
    args = parse_arguments(sys.argv[1:])
    if args.minutes:
        print(f"week: {describe_seed(args)}", file=sys.stderr)
    site = Site(args.kind)
    print(f"week: the logs are in {site.dir}", file=sys.stderr)
    week = Week()
    with ExitStack() as at_end:
        at_end.callback(site.stop)
        at_end.callback(save_record, week)
        run_week(site, args, week)
    print(format_report(week))
    if args.minutes:
        print(describe_seed(args))
    has_missed = any(evaluation.list_missed_targets(week))
    if not has_missed and not args.keep:
        shutil.rmtree(site.dir)
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())

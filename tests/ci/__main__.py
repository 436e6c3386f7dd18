"""Print the parts of CI, run one, or run all. The Makefile installs what each needs."""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter

from tests.ci.parts import CORE, PARTS, ROTATION, RUNS
from tests.ci.results import read_results
from tests.support.pages import ROOT

RESULTS = ROOT / ".test-all.jsonl"


def choose_part():
    commits = subprocess.check_output(["git", "rev-list", "--count", "HEAD"], cwd=ROOT)
    return ROTATION[int(commits) % len(ROTATION)]


def count_tests():
    """Return the number of tests of each part. None stands for those outside all parts."""
    with tempfile.NamedTemporaryFile("r") as file:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", f"--ci-counts={file.name}", "-m", ""]
        collection = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        if collection.returncode:
            sys.exit(collection.stdout + collection.stderr)
        counts = Counter()
        for index, count in json.load(file):
            counts[None if index is None else RUNS[index].part] += count
    return counts


def print_plan(chosen):
    counts = count_tests()
    runs_in_ci = {**dict.fromkeys(ROTATION, "in turn"), chosen: "with this commit", CORE: "always"}
    print(f"{'part':20} {'tests':>6}  CI runs it")
    for part in PARTS:
        print(f"{part:20} {counts[part]:6}  {runs_in_ci.get(part, 'not yet')}")
    print(f"{'in no part':20} {counts[None]:6}")
    return not counts[None]


def run_tests(index, *options):
    run = RUNS[index]
    jobs = f"-n {run.jobs if run.jobs > 1 else 0} --dist loadfile --no-loadscope-reorder"
    arguments = " ".join([f"-m '' --ci-run={index} {jobs} --durations=15", *options])
    started = time.monotonic()
    code = subprocess.call(["make", run.target, f"LABS={run.release}", f"ARGS={arguments}"], cwd=ROOT)
    minutes = (time.monotonic() - started) / 60
    print(f"{run.part}, {run.kind} tests: {'FAILED' if code else 'passed'} after {minutes:.1f} min", flush=True)
    return code == 0


def run_part(part):
    """The fast tests are left to `make test`."""
    passed = [run_tests(index) for index, run in enumerate(RUNS) if run.part == part and run.kind != "fast"]
    return all(passed)


def run_all():
    passed = [run_tests(index, f"--ci-results={RESULTS.name}") for index in range(len(RUNS))]
    results = read_results(RESULTS)
    for reason, count in Counter(each.reason for each in results if each.outcome == "skipped").most_common():
        print(f"{count:4} {reason}")
    print(", ".join(f"{count} {outcome}" for outcome, count in Counter(each.outcome for each in results).items()))
    if all(passed):
        RESULTS.unlink()
    return all(passed)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.ci", description=__doc__)
    parser.add_argument("action", choices=("plan", "part", "all"))
    parser.add_argument("part", nargs="?", choices=PARTS, help="default: the part of this commit")
    options = parser.parse_args()
    if options.action == "all":
        return run_all()
    part = options.part or choose_part()
    return print_plan(part) if options.action == "plan" else run_part(part)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        sys.exit(130)

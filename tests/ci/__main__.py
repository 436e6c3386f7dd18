"""Run a suite of tests. Further arguments go to pytest. The Makefile installs what each suite needs."""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.ci import timing
from tests.ci.job_queue import PYTEST, collect_tests, run_queue
from tests.ci.pauses import pause_at_random
from tests.ci.results import read_results, summarize_results
from tests.ci.schedule import DEFAULT_SLOTS, plan_jobs
from tests.ci.suites import SUITES, list_installations, list_names

PASSED = pytest.ExitCode.OK
FAILED = pytest.ExitCode.TESTS_FAILED
NO_TESTS = pytest.ExitCode.NO_TESTS_COLLECTED


def run_fast_tests(arguments, options):
    jobs = options.jobs or SUITES[options.suite].fast_jobs
    # The tests of a file share their servers. tests/conftest.py puts the longest files first.
    workers = ["-n", str(jobs), "--dist=loadfile", "--no-loadscope-reorder"] if jobs > 1 else []
    return subprocess.call([*PYTEST, *workers, *arguments])


def run_queued_tests(arguments, options):
    code, tests = collect_tests(arguments)
    if code != PASSED:
        return code
    required = () if options.is_partial else SUITES[options.suite].queued.required
    if missing := set(required).difference(*(list_names(test.id) for test in tests)):
        print(*(f"FAILED: no test matches {name}" for name in sorted(missing)), sep="\n")
        return FAILED
    if options.install and not install_programs(tests):
        return FAILED
    finished = run_queue(plan_jobs(tests, timing.read_durations()), arguments, options.jobs or DEFAULT_SLOTS)
    timing.save_durations(finished)
    failures = [f"FAILED {each.job.name}" for each in finished if each.code != PASSED]
    print(*failures, sep="\n")
    return FAILED if failures else PASSED


def install_programs(tests):
    """Return whether the large programs that these tests need are installed."""
    targets = list_installations(tests)
    return not targets or subprocess.call(["make", "--no-print-directory", "-j2", *targets]) == 0


def run_parts(options, arguments, results_file):
    """Yield the exit code of each part of the suite."""
    suite = SUITES[options.suite]
    for name, run, selection in (
        ("fast tests", run_fast_tests, suite.fast),
        ("queue", run_queued_tests, suite.queued),
    ):
        if selection is None:
            continue
        marks = f"({selection.marks}) and ({options.marks})" if options.marks else selection.marks
        print(f"== {name}", flush=True)
        started = time.monotonic()
        code = run(["-m", marks, *selection.arguments, *arguments, f"--results={results_file}"], options)
        outcome = {PASSED: "passed", NO_TESTS: "nothing to run"}.get(code, "FAILED")
        print(f"== {name}: {outcome} after {(time.monotonic() - started) / 60:.1f} min", flush=True)
        yield code


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.ci", description=__doc__, allow_abbrev=False)
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("-m", dest="marks", help="run only those of the suite's tests that have these marks")
    parser.add_argument("--results", type=Path, help="continue the run that this file records")
    parser.add_argument("--jobs", type=int, help="run at most this many files at once")
    parser.add_argument("--install", action="store_true", help="install the large programs that the tests need")
    parser.add_argument("--pause-every", type=float, default=0, help="the mean seconds between pauses of all tests")
    options, arguments = parser.parse_known_args()
    options.is_partial = bool(options.marks or set(arguments) - {"--no-skips"})
    os.environ.setdefault("YRNODE_TEST_FAULTS_S", str(SUITES[options.suite].seeded_faults_s))
    with tempfile.TemporaryDirectory() as directory, pause_at_random(options.pause_every):
        results_file = options.results or Path(directory, "results.jsonl")
        codes = set(run_parts(options, arguments, results_file)) - {NO_TESTS}
        results = read_results(results_file)
    print(*timing.describe_times(results), "", *summarize_results(results), sep="\n")
    if not options.results:
        return codes == {PASSED}

    has_passed = bool(results) and codes <= {PASSED}
    # Arguments may have selected only some tests, and the others still need the file.
    if has_passed and not options.is_partial:
        options.results.unlink()
    return has_passed


if __name__ == "__main__":
    # As an interrupt, so that the simulations end too, which have their own sessions.
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        sys.exit(130)

"""Run a suite of tests. Further arguments go to pytest. The Makefile installs what each suite needs."""

import argparse
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.ci.results import read_results, summarize_results
from tests.ci.suites import SUITES

PASSED = pytest.ExitCode.OK
NO_TESTS = pytest.ExitCode.NO_TESTS_COLLECTED


def run_pytest(run, arguments):
    command = [sys.executable, "-m", "pytest", "-m", run.marks, *run.arguments]
    if run.jobs > 1:
        # The tests of a file share their servers. tests/conftest.py puts the longest files first.
        command += ["-n", str(run.jobs), "--dist=loadfile", "--no-loadscope-reorder"]
    print(f"== {run.name}", flush=True)
    started = time.monotonic()
    code = subprocess.call([*command, *arguments])
    outcome = {PASSED: "passed", NO_TESTS: "nothing to run"}.get(code, "FAILED")
    print(f"== {run.name}: {outcome} after {(time.monotonic() - started) / 60:.1f} min", flush=True)
    return code


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.ci", description=__doc__, allow_abbrev=False)
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("--results", type=Path, help="continue the run that this file records")
    parser.add_argument("--jobs", type=int, help="run at most this many files at once")
    options, arguments = parser.parse_known_args()
    recording = [f"--results={options.results}"] if options.results else []
    runs = [run._replace(jobs=min(run.jobs, options.jobs or run.jobs)) for run in SUITES[options.suite]]
    codes = {run_pytest(run, arguments + recording) for run in runs}
    codes.discard(NO_TESTS)
    if not options.results:
        return codes == {PASSED}

    results = read_results(options.results)
    print(*summarize_results(results), sep="\n")
    has_passed = bool(results) and codes <= {PASSED}
    # Arguments may have selected only some tests, and the others still need the file.
    if has_passed and not arguments:
        options.results.unlink()
    return has_passed


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        sys.exit(130)

"""What the suites need from pytest: derived marks, the tests of a job, skips as failures, and lasting results."""

import json
import os
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from tests.ci.results import Result, add_result, read_results
from tests.ci.suites import KINDS, OLDER_LABS_IN_ALL, RELEASE_PATHS, SCENARIO_TESTS, list_names
from tests.support.ascend_releases import NEWEST, find_release

WORST_FIRST = ("failed", "xfailed", "skipped", "passed")
_CPU = {"began_s": 0.0}


def pytest_addoption(parser):
    parser.addoption("--no-skips", action="store_true", help="fail if a test is skipped, as for a missing program")
    parser.addoption("--results", type=Path, help="keep results in this file, and leave out what has passed")
    parser.addoption("--write-tests", type=Path, help="write the ID and the marks of each selected test to this file")
    parser.addoption("--only-tests", type=Path, help="run only the tests whose IDs this JSON file lists")


def pytest_configure(config):
    if config.option.only_tests:
        # The paths of the command line would make each job collect the tests of all others.
        config.args = sorted({test.partition("::")[0] for test in read_job(config)})
    if config.option.results and not hasattr(config, "workerinput"):
        config.pluginmanager.register(ResultWriter(config.option.results))


def read_job(config):
    return set(json.loads(config.option.only_tests.read_text()))


def _read_cpu_s():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def pytest_runtest_logstart():
    _CPU["began_s"] = _read_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    # The report also carries this from a worker of xdist.
    report.cpu_s = _read_cpu_s() - _CPU["began_s"]
    return report


class ResultWriter:
    def __init__(self, file):
        self.file = file
        self.commit = subprocess.getoutput("git describe --always --dirty 2>/dev/null") or "an unknown commit"
        self.reports = defaultdict(list)

    def pytest_runtest_logreport(self, report):
        """A test counts once its fixtures have ended too."""
        self.reports[report.nodeid].append(report)
        if report.failed:
            # An interrupted run may never print its summary.
            print(f"\n{report.nodeid} has failed:\n{report.longreprtext}\n{report.capstdout}", flush=True)
        if report.when in ("setup", "call"):
            return
        reports = self.reports.pop(report.nodeid)
        outcome, reason = min(map(read_outcome, reports), key=lambda each: WORST_FIRST.index(each[0]))
        seconds = round(sum(each.duration for each in reports), 2)
        cpu_s = round(getattr(report, "cpu_s", 0.0), 2)
        add_result(self.file, Result(report.nodeid, outcome, reason, seconds, self.commit, cpu_s))


def read_outcome(report):
    """Return the outcome, and the reason for a skip or an expected failure."""
    if not report.skipped:
        return report.outcome, ""
    if hasattr(report, "wasxfail"):
        return "xfailed", report.wasxfail
    return "skipped", report.longrepr[-1].removeprefix("Skipped: ")


def derive_marks(item):
    marks = {mark.name for mark in item.iter_markers()}
    if "arm" in marks:
        yield "heavy"
    file = item.nodeid.partition("::")[0]
    release = find_release(item.nodeid)
    uses_older_lab = "ascend" in marks and release != NEWEST and (file, release) not in OLDER_LABS_IN_ALL
    is_in_release_path = item.nodeid.startswith(RELEASE_PATHS) and marks.intersection(KINDS)
    if marks & {"foreign", "vllm"} or uses_older_lab or is_in_release_path:
        yield "release"
    if list_names(item.nodeid).intersection(SCENARIO_TESTS):
        yield "scenario"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        for mark in derive_marks(item):
            item.add_marker(mark)
    if config.option.only_tests:
        job = read_job(config)
        items[:] = [item for item in items if item.nodeid in job]
    if config.option.results:
        done = {each.test for each in read_results(config.option.results) if each.is_done}
        items[:] = [item for item in items if item.nodeid not in done]


def pytest_collection_finish(session):
    if file := session.config.option.write_tests:
        tests = ([item.nodeid, [mark.name for mark in item.iter_markers()]] for item in session.items)
        file.write_text("".join(f"{json.dumps(test)}\n" for test in tests))


def pytest_sessionfinish(session):
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if session.config.option.no_skips and reporter and reporter.stats.get("skipped"):
        reporter.write_line("\nFAILED: tests were skipped, and --no-skips forbids that", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED

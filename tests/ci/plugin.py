"""Options of pytest with which `python -m tests.ci` selects tests and keeps their results."""

import json
from collections import Counter
from pathlib import Path

import pytest

from tests.ci.parts import NEWEST, RELEASES, RUNS, Traits, find_run
from tests.ci.results import add_result, read_results

RUN_OF_TEST = pytest.StashKey[dict]()
"""Of all collected tests, before any is deselected."""


def pytest_addoption(parser):
    parser.addoption("--ci-run", type=int, help="only the tests of this entry of RUNS in tests/ci/parts.py")
    parser.addoption("--ci-counts", type=Path, help="write the number of tests of each entry to this file")
    parser.addoption("--ci-results", type=Path, help="keep results in this file, and leave out what has passed")


def pytest_configure(config):
    if config.option.ci_results and not hasattr(config, "workerinput"):
        config.pluginmanager.register(ResultWriter(config.option.ci_results))


class ResultWriter:
    def __init__(self, file):
        self.file = file
        self.reports = {}

    def pytest_runtest_logreport(self, report):
        """A test counts once its fixtures have ended too."""
        self.reports.setdefault(report.nodeid, []).append(report)
        if report.when in ("setup", "call"):
            return
        reports = self.reports.pop(report.nodeid)
        worst = min(reports, key=lambda each: ("failed", "skipped", "passed").index(each.outcome))
        reason = worst.longrepr[-1] if isinstance(worst.longrepr, tuple | list) else ""
        add_result(self.file, report.nodeid, worst.outcome, reason)


def read_traits(item):
    marks = frozenset(mark.name for mark in item.iter_markers())
    named = (release for release in RELEASES if "ascend" in marks and release in item.name)
    return Traits(item.nodeid.partition("::")[0].removeprefix("tests/"), marks, next(named, NEWEST))


def pytest_ignore_collect(collection_path, config):
    """Each process of a run would otherwise import all tests."""
    if config.option.ci_run is None or not collection_path.match("test_*.py"):
        return None
    path = str(collection_path.relative_to(config.rootpath / "tests"))
    return None if RUNS[config.option.ci_run].has_file(path) else True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    runs = config.stash[RUN_OF_TEST] = {item.nodeid: find_run(read_traits(item)) for item in items}
    if config.option.ci_counts:
        config.option.ci_counts.write_text(json.dumps(list(Counter(runs.values()).items())))
    if config.option.ci_run is not None:
        items[:] = [item for item in items if runs[item.nodeid] == config.option.ci_run]
    if config.option.ci_results:
        passed = {each.test for each in read_results(config.option.ci_results) if each.outcome == "passed"}
        items[:] = [item for item in items if item.nodeid not in passed]


def pytest_sessionfinish(session, exitstatus):
    if session.config.option.ci_results and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK

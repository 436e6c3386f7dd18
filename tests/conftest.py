"""Settings of all tests. In CI a skipped test is a failure: it would hide a part that was not set up."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

# No deadline per example, because the duration depends on the load from parallel tests.
settings.register_profile("yrnode", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile("random", settings.get_profile("yrnode"), derandomize=False, print_blob=True)
settings.load_profile("yrnode")

# Otherwise one of these would still run after all other workers have finished.
LONGEST_FIRST = ("simulation/", "node/revisions/", "node/", "store/", "extras/fake_vllm/", "systemd/", "extras/demo/")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    def get_position(item: pytest.Item) -> int:
        path = item.nodeid.removeprefix("tests/")
        return next((n for n, start in enumerate(LONGEST_FIRST) if path.startswith(start)), len(LONGEST_FIRST))

    items.sort(key=get_position)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    if os.environ.get("CI") and skipped:
        for report in skipped:
            terminalreporter.write_line(f"skipped in CI: {report.nodeid}: {report.longrepr}")


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if os.environ.get("CI") and exitstatus == 0 and reporter is not None and reporter.stats.get("skipped"):
        session.exitstatus = 1

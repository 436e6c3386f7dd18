"""Settings and fixtures of all tests. In CI a skipped test is a failure: it would hide a part that was not set up."""

from __future__ import annotations

import contextlib
import gc
import os
import subprocess

import aiohttp
import pytest
from aiohttp import web
from hypothesis import HealthCheck, settings

from tests.ci.parts import KINDS

# No deadline per example, because the duration depends on the load from parallel tests.
settings.register_profile("yrnode", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile("random", settings.get_profile("yrnode"), derandomize=False, print_blob=True)
settings.load_profile("yrnode")

# Otherwise one of these would still run after all other workers have finished.
LONGEST_FIRST = ("simulation/", "node/revisions/", "node/", "store/", "extras/fake_vllm/", "systemd/", "extras/demo/")
LONG_TIMEOUT_S = 600
"""For a test that is not fast. Each of its waits has a deadline, and the limit of fast tests is below their sum."""


@pytest.fixture
async def http():
    async with aiohttp.ClientSession(trust_env=False) as session:
        yield session


@pytest.fixture
async def serve():
    """Starts a server with these routes on loopback and returns its URL. With `path`, it listens on that socket."""

    async def start(*routes, ssl_context=None, path=None):
        app = web.Application()
        app.add_routes(routes)
        runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
        await runner.setup()
        servers.push_async_callback(runner.cleanup)
        if path:
            return await web.UnixSite(runner, path, ssl_context=ssl_context).start()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=ssl_context).start()
        return f"{'https' if ssl_context else 'http'}://127.0.0.1:{runner.addresses[0][1]}"

    async with contextlib.AsyncExitStack() as servers:
        yield start


@pytest.fixture
def spawn():
    """Like `subprocess.Popen`. The process is killed after the test."""

    def start(argv, **options):
        child = children.enter_context(subprocess.Popen(argv, **options))
        children.callback(child.kill)
        return child

    with contextlib.ExitStack() as children:
        yield start


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """The collected tests live until the end, so the garbage collector need not search them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    def get_position(item: pytest.Item) -> int:
        path = item.nodeid.removeprefix("tests/")
        return next((n for n, start in enumerate(LONGEST_FIRST) if path.startswith(start)), len(LONGEST_FIRST))

    items.sort(key=get_position)
    for item in items:
        if any(map(item.get_closest_marker, KINDS)) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    if os.environ.get("CI") and skipped:
        for report in skipped:
            terminalreporter.write_line(f"skipped in CI: {report.nodeid}: {report.longrepr}")


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if os.environ.get("CI") and exitstatus == 0 and reporter is not None and reporter.stats.get("skipped"):
        session.exitstatus = 1

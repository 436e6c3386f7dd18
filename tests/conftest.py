"""Settings and fixtures of all tests."""

from __future__ import annotations

import contextlib
import gc
import os
import subprocess
import sys
from collections import ChainMap

import aiohttp
import pytest
from aiohttp import web
from hypothesis import HealthCheck, settings

from tests.ci.suites import KINDS
from tests.support.waiting import scale
from tests.support.windows import use_windows

# As the Makefile does, so that a single test gets the same etcd.
os.environ["PATH"] += f"{os.pathsep}{sys.prefix}/etcd/usr/bin"

# No deadline per example, because the duration depends on the load from parallel tests.
settings.register_profile("yrnode", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile("random", settings.get_profile("yrnode"), derandomize=False, print_blob=True)
settings.load_profile("yrnode")

# Otherwise one of these would still run after all other workers have finished.
LONGEST_FIRST = ("simulation/", "relay/", "node/revisions/", "node/", "store/", "fake_vllm/", "cli/")
FAST_TIMEOUT_S = 120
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
        item.add_marker(pytest.mark.timeout(scale(get_timeout(item))), append=False)


def get_timeout(item: pytest.Item) -> float:
    if mark := item.get_closest_marker("timeout"):
        return mark.args[0]
    return LONG_TIMEOUT_S if any(map(item.get_closest_marker, KINDS)) else FAST_TIMEOUT_S


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """A fixture would be too late for a stack that a module shares. The mark nearest to the test wins."""
    use_windows(ChainMap(*(mark.args[0] for mark in item.iter_markers("windows"))))

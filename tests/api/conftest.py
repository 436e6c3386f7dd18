"""A node with a state set by the test, and its API: in the test's event loop, or in a thread of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import aiohttp
import pytest

from tests.api.api_thread import ApiThread, served
from tests.api.fake_node_handle import FakeNodeHandle, run_api
from yrnode.api.server import ApiServer


@pytest.fixture
def node(tmp_path: Path) -> FakeNodeHandle:
    return FakeNodeHandle(tmp_path)


@pytest.fixture
async def api(node: FakeNodeHandle, tmp_path: Path) -> AsyncIterator[ApiServer]:
    async with run_api(node, tmp_path / "run" / "y.sock") as server:
        yield server


@pytest.fixture
async def tcp(api: ApiServer) -> AsyncIterator[aiohttp.ClientSession]:
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{api.port}", connector=connector) as session:
        yield session


@pytest.fixture
async def unix(api: ApiServer, tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    connector = aiohttp.UnixConnector(str(tmp_path / "run" / "y.sock"))
    async with aiohttp.ClientSession("http://localhost", connector=connector) as session:
        yield session


@pytest.fixture
def api_thread(tmp_path: Path) -> Iterator[ApiThread]:
    with served(tmp_path) as found:
        yield found

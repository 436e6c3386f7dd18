"""The relay's timeout for a connection measures the rank, and not the relay's own lag."""

import asyncio
import contextlib
import socket
import time

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.waiting import scale
from yrnode.relay import connector
from yrnode.relay.upstream import CONNECT_ERRORS

TIMEOUT_S = 0.01


@pytest.fixture
async def session(monkeypatch):
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", TIMEOUT_S)
    async with aiohttp.ClientSession(connector=connector.LagTolerantConnector()) as session:
        yield session


async def respond(_):
    return web.Response()


async def test_a_lagging_loop_still_connects(session):
    async with RawTestServer(respond) as server:
        request = asyncio.ensure_future(session.get(server.make_url("/")))
        for _ in range(connector.TIMEOUT_STEPS):
            asyncio.get_running_loop().call_soon(time.sleep, 2 * TIMEOUT_S)
            await asyncio.sleep(0)
        assert (await request).status == 200


async def test_a_silent_port_times_out(session):
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, contextlib.ExitStack() as clients:
        # With a full backlog, the kernel drops further requests for a connection.
        for _ in range(3):
            client = clients.enter_context(socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            client.connect_ex(server.getsockname())
        with pytest.raises(CONNECT_ERRORS):
            await asyncio.wait_for(session.get(f"http://127.0.0.1:{server.getsockname()[1]}"), scale(10))

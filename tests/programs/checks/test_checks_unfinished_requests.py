"""The unfinished requests of a rank are those that its server or its engine reports."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.conftest import Serve
from tests.support.etcd import free_port
from yrnode.programs.vllm.client.engine_metrics import count_unfinished_requests

BUSY = b'vllm:num_requests_running{engine="0"} 2.0\nvllm:num_requests_waiting{engine="0"} 1.0\n'
IDLE = b'vllm:num_requests_running{engine="0"} 0.0\nvllm:num_requests_waiting{engine="0"} 0.0\n'


@pytest.mark.parametrize(
    ("load", "metrics", "expected"),
    [
        (0, IDLE, 0),
        (1, IDLE, 1),
        # A server that does not count its load reports 0, or has no such page.
        (0, BUSY, 3),
        (None, BUSY, 3),
        (None, IDLE, 0),
        (4, None, 4),
        (0, None, None),
        ("many", IDLE, None),
    ],
)
async def test_the_larger_number_counts(
    http: aiohttp.ClientSession, serve: Serve, load: object, metrics: bytes | None, expected: int | None
) -> None:
    async def get_load(_: web.Request) -> web.Response:
        await asyncio.sleep(0)
        return web.json_response({"server_load": load}, status=404 if load is None else 200)

    async def get_metrics(_: web.Request) -> web.Response:
        await asyncio.sleep(0)
        return web.Response(body=metrics or b"", status=404 if metrics is None else 200)

    url = await serve(web.get("/load", get_load), web.get("/metrics", get_metrics))
    assert await count_unfinished_requests(http, url, 5.0) == expected


async def test_a_closed_port_has_no_requests_and_a_silent_server_an_unknown_number(
    http: aiohttp.ClientSession,
) -> None:
    assert await count_unfinished_requests(http, f"http://127.0.0.1:{free_port()}", 2.0) == 0
    server = await asyncio.start_server(lambda _, writer: asyncio.sleep(60), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    assert await count_unfinished_requests(http, f"http://127.0.0.1:{port}", 0.2) is None
    server.close()

"""The drain of a prefill group waits while decode may still fetch its blocks."""

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from yrnode.config.cluster import Cluster
from yrnode.node.routing.held_blocks import count_pending_transfers

pytestmark = pytest.mark.asyncio
RUNNING = 5


def create_server(metrics: str) -> TestServer:
    async def send_metrics(_: web.Request) -> web.Response:
        return web.Response(text=metrics)

    app = web.Application()
    app.router.add_get("/metrics", send_metrics)
    return TestServer(app)


@pytest.mark.parametrize(
    ("drained", "usage", "waiting", "goal", "expected"),
    [
        ("p", 0.1, 3, None, 3),
        ("p", 0.0, 3, None, 0),
        ("p", 0.1, 0, None, 0),
        ("d", 0.1, 3, None, 0),
        ("p", 0.1, 3, RUNNING + 1, 1),
        ("p", 0.1, 3, RUNNING - 2, 0),
        ("p", 0.1, 0, RUNNING + 1, 0),
    ],
)
async def test_held_blocks_count_until_decode_has_admitted_the_requests_that_waited(
    drained, usage, waiting, goal, expected, monkeypatch
):
    monkeypatch.setattr("yrnode.node.routing.held_blocks.READ_TIMEOUT_S", 60.0)
    async with (
        create_server(f'vllm:kv_cache_usage_perc{{engine="0"}} {usage}\n') as prefill,
        create_server(
            f"vllm:num_requests_waiting{{}} {waiting}\nvllm:num_requests_running{{}} {RUNNING}\n"
        ) as decode,
        aiohttp.ClientSession() as http,
    ):
        ports = {"p": prefill.port, "d": decode.port}
        file = {
            "cluster": "c",
            "nodes": {"n": {"address": "127.0.0.1"}},
            "groups": {name: {"model": "m", "ranks": {"n": 1}, "port": port} for name, port in ports.items()},
            "router": {"node": "n", "prefill": "p", "decode": "d"},
        }
        url = f"http://127.0.0.1:{decode.port}"
        goals = {} if goal is None else {url: goal}
        count, goals = await count_pending_transfers(http, Cluster.model_validate(file), [drained], goals)
    assert count == expected
    assert not count or goals == {url: goal or RUNNING + waiting}

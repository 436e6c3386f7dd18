"""The drain of a prefill group waits while decode may still fetch its blocks."""

import asyncio
from urllib.parse import urlsplit

import pytest
from aiohttp import web

from tests.support.etcd import free_port
from yrnode.config.cluster import Cluster
from yrnode.node.routing.draining import count_pending_transfers

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]
RUNNING = 5


def create_cluster(prefill_port: int | None, decode_port: int | None) -> Cluster:
    ports = {"p": prefill_port, "d": decode_port}
    file = {
        "cluster": "c",
        "nodes": {f"n{name}": {"address": "127.0.0.1"} for name in ports},
        "groups": {name: {"model": "m", "ranks": {f"n{name}": 1}, "port": port} for name, port in ports.items()},
        "router": {"node": "np", "prefill": "p", "decode": "d"},
    }
    return Cluster.model_validate(file)


async def serve_metrics(serve, metrics: str | None) -> int:
    """Return the port of a new server. With None, it is too busy to answer."""

    async def send_metrics(_: web.Request) -> web.Response:
        if metrics is None:
            await asyncio.Event().wait()
        return web.Response(text=metrics)

    return urlsplit(await serve(web.get("/metrics", send_metrics))).port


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
    http, serve, drained, usage, waiting, goal, expected, monkeypatch
):
    monkeypatch.setattr("yrnode.node.routing.draining.REQUEST_TIMEOUT_S", 60.0)
    prefill = await serve_metrics(serve, f'vllm:kv_cache_usage_perc{{engine="0"}} {usage}\n')
    requests = f"vllm:num_requests_waiting{{}} {waiting}\nvllm:num_requests_running{{}} {RUNNING}\n"
    decode = await serve_metrics(serve, requests)
    url = f"http://127.0.0.1:{decode}"
    goals = {} if goal is None else {url: goal}
    count, goals = await count_pending_transfers(http, create_cluster(prefill, decode), [drained], goals)
    assert count == expected
    assert not count or goals == {url: goal or RUNNING + waiting}


HOLDS = "vllm:kv_cache_usage_perc{} 0.1\n"
WAITS = "vllm:num_requests_waiting{} 3\n"


@pytest.mark.parametrize(
    ("prefill_metrics", "decode_metrics", "lost", "expected"),
    [(None, WAITS, [], 3), (HOLDS, None, [], None), (HOLDS, None, ["nd"], 0)],
    ids=["prefill is busy", "decode is busy", "its node is lost"],
)
async def test_a_server_that_answers_late_may_have_transfers(
    http, serve, prefill_metrics, decode_metrics, lost, expected, monkeypatch
):
    monkeypatch.setattr("yrnode.node.routing.draining.REQUEST_TIMEOUT_S", 1.0)
    cluster = create_cluster(await serve_metrics(serve, prefill_metrics), await serve_metrics(serve, decode_metrics))
    count, goals = await count_pending_transfers(http, cluster, ["p"], {}, lost)
    assert count == expected
    assert list(goals.values()) == ([expected] if expected else [])


async def test_a_decode_server_that_does_not_run_is_not_waited_for(http, serve):
    cluster = create_cluster(await serve_metrics(serve, HOLDS), free_port())
    count, _ = await count_pending_transfers(http, cluster, ["p"], {})
    assert count == 0

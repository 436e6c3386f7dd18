"""What a running relay does with headers, the list of models, health and conversations."""

import contextlib

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.relay import relay_before

MODELS = {"a": ["big", "*"], "b": ["big"], "c": ["small", "alias"]}


async def echo(request):
    """Each rank has its group as its root path."""
    if request.path.endswith("/v1/models"):
        if request.headers.get("Authorization") == "Bearer wrong":
            return web.json_response({"error": "Unauthorized"}, status=401)
        cards = [
            {"id": name, "object": "model", "created": 1, "owned_by": "vllm", "root": "/m"} for name in ("big", "x")
        ]
        return web.json_response({"data": cards} if request.path.startswith("/a/") else {"models": ["big"]})
    headers = {"Connection": "X-Inner", "X-Inner": "1", "X-Outer": "1"}
    return web.json_response({"path": request.path, "headers": dict(request.headers)}, headers=headers)


@contextlib.asynccontextmanager
async def run_entry(kind, **settings):
    """Groups a and b serve, and c is away."""
    server = RawTestServer(echo)
    await server.start_server(max_field_size=1 << 16)
    url = f"http://127.0.0.1:{server.port}"
    async with server, relay_before(echo, router_url="" if kind == "relay" else url, **settings) as relay:
        backends = [{"url": f"{url}/{group}", "group": group} for group in "ab"]
        await relay.publish(backends=backends, models=MODELS, router_kind=kind, has_custom_router=kind == "command")
        yield relay


@pytest.mark.parametrize("kind", ["relay", "vllm-router", "command"])
async def test_all_models_are_listed_in_the_form_of_openai(kind):
    async with run_entry(kind) as relay:
        answer = await (await relay.http.get(f"{relay.url}/v1/models")).json()
        assert answer["object"] == "list"
        roots = [(card["id"], card.get("root")) for card in answer["data"]]
        assert roots == [("big", "/m"), ("x", "/m"), ("small", None), ("alias", None)]
        assert all(card.keys() >= {"object", "created", "owned_by"} for card in answer["data"])
        await relay.publish(models={"a": ["big"]})
        assert (
            await relay.http.get(f"{relay.url}/v1/models", headers={"Authorization": "Bearer wrong"})
        ).status == 401


@pytest.mark.parametrize("state", [{"has_custom_router": True}, {"has_stages": True}])
async def test_a_router_that_is_never_bypassed_keeps_its_list(state):
    async def list_models(_):
        return web.json_response({"data": [{"id": "big", "max_model_len": 9}]})

    async with relay_before(list_models) as relay:
        await relay.publish(models={"a": ["big"]}, **state)
        answer = await (await relay.http.get(f"{relay.url}/v1/models")).json()
    assert answer["data"] == [{"id": "big", "max_model_len": 9}]


async def test_health_follows_the_ranks():
    async def read_statuses():
        return [(await relay.http.get(relay.url + path)).status for path in ("/health", "/version", "/liveness")]

    async with run_entry("relay") as relay:
        assert await read_statuses() == [200, 200, 200]
        await relay.publish(backends=[])
        assert await read_statuses() == [503, 503, 200]


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/other"])
async def test_headers_of_one_connection_are_not_passed_on(path):
    dropped = {"Connection": "keep-alive, X-Hop", "X-Hop": "1", "Proxy-Authorization": "Basic eDp5"}
    kept = {"Cookie": "c" * 9000, "Anthropic-Version": "2023-06-01"}
    async with run_entry("relay") as relay:
        headers = dropped | kept | {"X-Forwarded-For": "10.0.0.7"}
        response = await relay.http.post(relay.url + path, json={"model": "big"}, headers=headers)
        received = (await response.json())["headers"]
    assert not dropped.keys() & received.keys()
    assert kept.items() <= received.items()
    assert (received["X-Forwarded-For"], received["X-Forwarded-Proto"]) == ("10.0.0.7, 127.0.0.1", "http")
    assert [name in response.headers for name in ("X-Inner", "X-Outer")] == [False, True]


async def test_all_processes_send_a_conversation_to_one_rank():
    async def find_rank(task):
        body = {"model": "big", "messages": [{"role": "user", "content": str(task)}]}
        async with aiohttp.request("POST", f"{relay.url}/v1/messages", json=body) as response:
            return (await response.json())["path"]

    async with run_entry("relay", processes=2) as relay:
        first = [await find_rank(task) for task in range(40)]
        assert [await find_rank(task) for task in range(40)] == first
    assert set(first) == {"/a/v1/messages", "/b/v1/messages"}

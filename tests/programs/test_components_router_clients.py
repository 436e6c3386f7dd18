"""The requests to the API of each router, and how invalid answers are handled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from tests.support.etcd import free_port
from tests.support.waiting import scale
from yrnode.config.cluster import Cluster
from yrnode.config.routed_groups import build_router_layout
from yrnode.model.routing import Backend, Role
from yrnode.programs.router.ascend_proxy import AscendProxy
from yrnode.programs.router.router_api import RouterClient, RouterError, RouterUnreachable
from yrnode.programs.router.router_spec import create_client
from yrnode.programs.router.vllm_router import VllmRouter

Make = Callable[[aiohttp.ClientSession, str], RouterClient]
PREFILL = Backend("rank/p/0", "p", "n0", Role.PREFILL, "http://10.0.0.1:6600")
DECODE = Backend("rank/d/0", "d", "n1", Role.DECODE, "http://10.0.0.2:6700")
REGULAR = Backend("rank/s/0", "s", "n1", Role.REGULAR, "https://10.0.0.2:6700/x")
LISTED = {"current_prefill_instances": ["10.0.0.1:6600"], "current_decode_instances": ["10.0.0.2:6700"]}


def proxy(http: aiohttp.ClientSession, url: str) -> RouterClient:
    return AscendProxy(http, url)


def vllm_router(http: aiohttp.ClientSession, url: str) -> RouterClient:
    return VllmRouter(http, url, {"p": "m", "d": "m"})


class Server:
    """Answers all requests with `answer`, or never if `hang`, and records them."""

    def __init__(self, answer: Any, status: int = 200, hang: bool = False) -> None:
        self.answer, self.status, self.hang = answer, status, hang
        self.requests: list[tuple[str, str, Any]] = []

    async def handle(self, request: web.Request) -> web.StreamResponse:
        body = await request.json() if request.can_read_body else None
        self.requests.append((request.method, request.path_qs, body))
        while self.hang:
            await asyncio.sleep(0.05)
        if isinstance(self.answer, str):
            return web.Response(text=self.answer, status=self.status)
        return web.json_response(self.answer, status=self.status)


@pytest.fixture
def connect(http, serve):
    async def start(server: Server, make: Make) -> RouterClient:
        return make(http, await serve(web.route("*", "/{tail:.*}", server.handle)))

    return start


async def test_requests_to_the_sample_proxy(connect) -> None:
    server = Server({"message": "done", **LISTED})
    client = await connect(server, proxy)
    assert await client.list_backends(2.0) == {PREFILL.url, DECODE.url}
    await client.add_backend(DECODE, 2.0)
    await client.remove_backend(PREFILL, 2.0)
    assert server.requests == [
        ("POST", "/instances/add", {"type": "prefill", "instances": []}),
        ("POST", "/instances/add", {"type": "decode", "instances": ["10.0.0.2:6700"]}),
        ("POST", "/instances/add", {"type": "prefill", "instances": []}),
        ("POST", "/instances/remove", {"type": "prefill", "instances": ["10.0.0.1:6600"]}),
    ]


async def test_requests_to_vllm_router(connect) -> None:
    server = Server({"urls": [PREFILL.url]})
    client = await connect(server, vllm_router)
    assert await client.list_backends(2.0) == {PREFILL.url}
    await client.add_backend(PREFILL, 2.0)
    await client.add_backend(DECODE, 2.0)
    server.answer = "Successfully added worker"
    await client.add_backend(REGULAR, 2.0)
    await client.remove_backend(REGULAR, 2.0)
    query = "url=https://10.0.0.2:6700/x"
    assert server.requests == [
        ("GET", "/list_workers", None),
        ("POST", "/workers", {"url": PREFILL.url, "worker_type": "prefill", "model_id": "m"}),
        ("POST", "/workers", {"url": DECODE.url, "worker_type": "decode", "model_id": "m"}),
        ("POST", f"/add_worker?{query}", None),
        ("POST", f"/remove_worker?{query}", None),
    ]


@pytest.mark.parametrize(
    ("models", "backend", "suffixes"),
    [({}, REGULAR, [""]), ({"s": "m"}, REGULAR, ["@0", "@1"]), ({"d": "m"}, DECODE, [""])],
)
async def test_the_engines_of_a_server_count_as_one_backend(connect, models, backend, suffixes):
    server = Server({"urls": [f"{backend.url}@1", f"{backend.url}@0"]})
    client = await connect(server, lambda http, url: VllmRouter(http, url, models, engines=2))
    assert await client.list_backends(2.0) == {backend.url}
    await client.add_backend(backend, 2.0)
    await client.remove_backend(backend, 2.0)
    named = [body["url"] if body else path.partition("url=")[2] for _, path, body in server.requests[1:]]
    workers = [backend.url + suffix for suffix in suffixes]
    assert named == [*workers, *dict.fromkeys([*workers, backend.url])]


@pytest.mark.parametrize(("code", "suffixes"), [("INVALID_WORKER_URL", ["@0", ""]), ("UNAUTHORIZED", ["@0"])])
async def test_only_a_rejected_engine_is_replaced_by_its_server(connect, code, suffixes):
    server = Server({"error": "no", "code": code}, 400)
    client = await connect(server, lambda http, url: VllmRouter(http, url, {"s": "m"}, engines=2))
    with pytest.raises(RouterError, match=code):
        await client.add_backend(REGULAR, 2.0)
    assert [body["url"] for _, _, body in server.requests] == [REGULAR.url + suffix for suffix in suffixes]


@pytest.mark.parametrize("make", [proxy, vllm_router])
@pytest.mark.parametrize(
    ("answer", "status", "says"),
    [
        ("Not Found", 404, "HTTP 404 Not Found"),
        ({"error": "no such type"}, 200, "no such type"),
        ([], 200, ": []"),
        ("<html>", 200, "<html>"),
        ({"detail": "x" * 9000}, 500, "HTTP 500"),
    ],
)
async def test_an_invalid_answer_is_an_error(connect, make: Make, answer: Any, status: int, says: str) -> None:
    client = await connect(Server(answer, status), make)
    with pytest.raises(RouterError) as e:
        await client.list_backends(2.0)
    assert says in str(e.value)
    assert len(str(e.value)) < 300
    assert "\n" not in str(e.value)


@pytest.mark.parametrize("make", [proxy, vllm_router])
async def test_a_request_without_an_answer_times_out(connect, make: Make) -> None:
    client = await connect(Server("", hang=True), make)
    for ask in (client.list_backends(0.3), client.add_backend(DECODE, 0.3), client.remove_backend(DECODE, 0.3)):
        with pytest.raises(RouterError, match=r"no response within 0\.3 s"):
            await asyncio.wait_for(ask, scale(30))


@pytest.mark.parametrize("make", [proxy, vllm_router])
async def test_a_refused_connection_means_that_the_router_does_not_run(make: Make) -> None:
    async with aiohttp.ClientSession() as http:
        client = make(http, f"http://127.0.0.1:{free_port()}")
        with pytest.raises(RouterUnreachable, match="refused"):
            await client.remove_backend(DECODE, 2.0)


async def test_the_client_depends_on_the_kind_of_router() -> None:
    def made(**router: Any) -> RouterClient | None:
        group = {"model": "m", "ranks": {"n": 1}, "args": {"served-model-name": "x"}}
        file = {"cluster": "c", "nodes": {"n": {"address": "10.0.0.1"}}, "groups": {"p": group, "d": group}}
        if router:
            file["router"] = {"node": "n", "prefill": "p", "decode": "d", **router}
        cluster = Cluster.model_validate(file)
        return create_client(cluster, build_router_layout(cluster), http, "n", {})

    async with aiohttp.ClientSession() as http:
        assert isinstance(made(kind="ascend-proxy", script="/p.py"), AscendProxy)
        found = made(kind="vllm-router")
        assert isinstance(found, VllmRouter)
        assert found._models == {"p": "x", "d": "x"}
        assert made(kind="command", argv="x") is None
        assert made() is None
        assert made(kind="layerwise-proxy", script="/p.py") is None

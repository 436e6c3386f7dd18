"""How vLLM Ascend's sample proxy adds and removes backends: the fake one, and the real one of each release."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest
from aiohttp import web

from tests.support.ascend import PROXY, build_env, find_installation
from tests.support.ascend_releases import RELEASES
from tests.support.etcd import free_ports
from tests.support.waiting import scale, until
from yrnode.model.routing import Backend, Role
from yrnode.programs.router.ascend_proxy import AscendProxy, ReplicaAscendProxy
from yrnode.programs.router.router_api import RouterError

FAKE = [sys.executable, Path(__file__).parents[1] / "support" / "ascend_proxy.py"]
OLDER_FAKE = [pytest.mark.long, pytest.mark.release]
FAKES = ["fake", pytest.param("fake-0.18.0", marks=OLDER_FAKE)]
REAL = [
    pytest.param(release, marks=[pytest.mark.ascend, pytest.mark.foreign, pytest.mark.timeout(300)])
    for release in RELEASES
]
HOST = "127.0.0.2"
DONE = {"choices": [{"text": "x", "finish_reason": "length"}], "usage": {"completion_tokens": 1}}


def build_command(kind):
    if kind == "fake-leaking":
        return [sys.executable, FAKE[1].with_name("leaking_proxy.py")]
    if kind.startswith("fake"):
        return FAKE if kind == "fake" else [*FAKE, "--fake-v018"]
    installation = find_installation(kind)
    return [installation / "bin" / "python", installation / PROXY]


class ProxyWithServers:
    """The proxy with two prefill servers and two decode servers. Only the first of each is running."""

    def __init__(self, http: aiohttp.ClientSession, kind: str, directory: Path) -> None:
        self.is_old = kind.endswith("0.18.0")
        self.loses_count = kind.startswith(("0.23", "0.26", "fake-leaking"))
        port, *ports = free_ports(5)
        self.http, self.url = http, f"http://{HOST}:{port}"
        self.client = AscendProxy(http, self.url)
        roles = [Role.PREFILL, Role.PREFILL, Role.DECODE, Role.DECODE]
        self.routes = [
            Backend(f"r{p}", r.value, "n", r, f"http://{HOST}:{p}") for r, p in zip(roles, ports, strict=True)
        ]
        self.p, self.dead_p, self.d, self.dead_d = self.routes
        self.polls, self.models_status = 0, 200
        self.has_request = asyncio.Event()
        self.release = asyncio.Event()
        self.release.set()
        self.runners: list[web.AppRunner] = []
        hosts = [HOST, HOST]
        words = ["--host", HOST, "--port", port, "--prefiller-hosts", *hosts, "--prefiller-ports", *ports[:2]]
        words += ["--decoder-hosts", *hosts, "--decoder-ports", *ports[2:], "--waiting-retry-interval", "0.3"]
        self.process = subprocess.Popen(
            [*build_command(kind), *map(str, words)],
            env={**build_env(), "TMPDIR": str(directory)},
            start_new_session=True,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    async def start(self) -> None:
        for route in (self.p, self.d):
            await self.serve(route)
        # The real one may import vLLM.
        await self.wait_for_backends({r.url for r in self.routes}, 100.0)

    async def serve(self, route: Backend) -> None:
        async def complete(request: web.Request) -> web.Response:
            self.last_request = request
            self.has_request.set()
            await self.release.wait()
            return web.json_response(DONE)

        app = web.Application()
        app.router.add_post("/v1/completions", complete)
        app.router.add_get("/v1/models", self._models)
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        self.runners.append(runner)
        await web.TCPSite(runner, HOST, int(route.url.rpartition(":")[2])).start()

    async def lists(self) -> set[str]:
        try:
            return set(await self.client.list_backends(2.0))
        except RouterError:
            return set()

    async def _models(self, _: web.Request) -> web.Response:
        self.polls += 1
        await asyncio.sleep(0)
        response = web.json_response({"object": "list", "data": []}, status=self.models_status)
        # 0.18.0 polls in a new event loop each time, and a connection of an earlier loop ends its polling thread.
        response.force_close()
        return response

    async def wait_for_backends(self, wanted: set[str], seconds: float = 20.0) -> None:
        async def are_listed() -> bool:
            return await self.lists() == wanted

        await until(are_listed, seconds, lambda: wanted)

    async def ask(self) -> tuple[int, bytes]:
        body = {"model": "m", "prompt": "a", "max_tokens": 1}
        async with self.http.post(f"{self.url}/v1/completions", json=body) as answer:
            return answer.status, await answer.read()

    async def close(self) -> None:
        self.release.set()
        # Its workers would outlive it.
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(scale(30))
        for runner in self.runners:
            await runner.cleanup()


@pytest.fixture(params=[*FAKES, *REAL])
async def lab(request, tmp_path) -> AsyncIterator[ProxyWithServers]:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http:
        found = ProxyWithServers(http, request.param, tmp_path)
        try:
            await found.start()
            yield found
        finally:
            await found.close()


async def test_the_health_check_counts_the_configured_backends_without_requests_to_them(
    lab: ProxyWithServers,
) -> None:
    async with lab.http.get(f"{lab.url}/healthcheck") as answer:
        found: dict[str, Any] = await answer.json()
    assert (found["status"], found["prefill_instances"], found["decode_instances"]) == ("ok", 2, 2)


async def test_an_idle_proxy_removes_a_backend_at_once_and_adds_one_at_its_next_poll(lab: ProxyWithServers) -> None:
    await lab.client.remove_backend(lab.d, 2.0)
    left = {r.url for r in lab.routes} - {lab.d.url}
    assert await lab.lists() == left
    await lab.client.add_backend(lab.d, 2.0)
    await lab.wait_for_backends(left | {lab.d.url})


async def test_a_new_backend_that_does_not_answer_is_silently_forgotten(lab: ProxyWithServers) -> None:
    await lab.client.remove_backend(lab.dead_d, 2.0)
    left = {r.url for r in lab.routes} - {lab.dead_d.url}
    lab.models_status = 503
    await lab.serve(lab.dead_d)
    await lab.client.add_backend(lab.dead_d, 2.0)
    seen, since = 0, time.monotonic()
    deadline = since + 60
    while seen < 3 or time.monotonic() - since < 1.5:
        await asyncio.sleep(0.05)
        if lab.polls != seen:
            seen, since = lab.polls, time.monotonic()
        assert seen < 10
        assert time.monotonic() < deadline, seen
    lab.models_status = 200
    await asyncio.sleep(1.0)
    assert (lab.polls, await lab.lists()) == (seen, left)


@pytest.mark.long
@pytest.mark.parametrize("lab", ["fake", *(each for each in REAL if each.values != ("0.18.0",))], indirect=True)
async def test_a_backend_returns_after_a_poll_without_an_answer(lab: ProxyWithServers) -> None:
    """0.18.0 polls within the request, and without a timeout."""
    await lab.client.remove_backend(lab.dead_d, 2.0)
    with socket.create_server((HOST, urlsplit(lab.dead_d.url).port)) as silent:
        await lab.client.add_backend(lab.dead_d, 2.0)
        silent.settimeout(scale(20))
        connection, _ = await asyncio.to_thread(silent.accept)
    with connection:
        await lab.serve(lab.dead_d)
        await lab.wait_for_backends({r.url for r in lab.routes})


@pytest.mark.parametrize("lab", [*FAKES, pytest.param("fake-leaking", marks=OLDER_FAKE), *REAL], indirect=True)
async def test_a_request_whose_client_has_left_keeps_only_some_releases_busy(lab: ProxyWithServers) -> None:
    await lab.client.remove_backend(lab.dead_p, 2.0)
    lab.release.clear()
    busy = asyncio.create_task(lab.ask())
    await lab.has_request.wait()
    await lab.client.remove_backend(lab.dead_d, 2.0)
    busy.cancel()
    # An answer of prefill must not overtake the client's departure.
    await until(lambda: lab.last_request.transport is None)
    if lab.loses_count:
        await asyncio.sleep(2.0)
    await lab.wait_for_backends({lab.p.url, lab.d.url, *([lab.dead_d.url] if lab.loses_count else [])})


async def test_a_busy_proxy_removes_a_backend_later_even_if_it_is_added_again(lab: ProxyWithServers) -> None:
    await lab.client.remove_backend(lab.dead_p, 2.0)
    backends = await lab.lists()
    lab.release.clear()
    busy = asyncio.create_task(lab.ask())
    await lab.has_request.wait()
    await lab.client.remove_backend(lab.dead_d, 2.0)
    await lab.client.add_backend(lab.dead_d, 2.0)
    await asyncio.sleep(1.0)
    assert await lab.lists() == backends
    lab.release.set()
    assert (await busy)[0] == 200
    await lab.wait_for_backends(backends - {lab.dead_d.url})
    # The removed backend got no requests in the meantime.
    assert b"choices" in (await lab.ask())[1]


async def test_a_backend_that_was_removed_twice_returns_to_a_busy_proxy(lab: ProxyWithServers) -> None:
    """The router's node and the rank's node both remove it."""
    for backend in (lab.dead_p, lab.dead_d):
        await lab.client.remove_backend(backend, 2.0)
    lab.release.clear()
    busy = asyncio.create_task(lab.ask())
    await lab.has_request.wait()
    await lab.client.remove_backend(lab.dead_d, 2.0)
    await lab.serve(lab.dead_d)
    await lab.client.add_backend(lab.dead_d, 2.0)
    await lab.wait_for_backends({lab.p.url, lab.d.url, lab.dead_d.url})
    lab.release.set()
    assert (await busy)[0] == 200


async def test_without_a_decode_server_there_is_no_answer_and_without_a_prefill_server_an_error(
    lab: ProxyWithServers,
) -> None:
    await lab.client.remove_backend(lab.d, 2.0)
    for status, body in [await lab.ask() for _ in range(3)]:
        # The releases up to 0.26 have sent their status by then.
        assert (status, body) == (200, b"") or (status == 502 and b"decode_backend_unavailable" in body)
    await lab.client.remove_backend(lab.p, 2.0)
    assert [(await lab.ask())[0] for _ in range(3)] == [500] * 3


async def test_an_unknown_role_is_rejected(lab: ProxyWithServers) -> None:
    route = Backend("r", "g", "n", Role.REGULAR, "http://10.0.0.1:1")
    with pytest.raises(RouterError, match="not supported"):
        await lab.client.add_backend(route, 2.0)


async def test_a_replica_gets_both_roles_and_returns_only_to_an_old_proxy_that_is_busy(lab: ProxyWithServers) -> None:
    client = ReplicaAscendProxy(lab.http, lab.url, own_urls=[backend.url for backend in lab.routes])
    assert not await client.list_backends(20.0)
    for backend in lab.routes:
        await client.remove_backend(backend, 20.0)
    await client.add_backend(lab.p, 20.0)
    assert await client.list_backends(20.0) == {lab.p.url}
    lab.release.clear()
    busy = asyncio.create_task(lab.ask())
    await lab.has_request.wait()
    await client.remove_backend(lab.p, 20.0)
    with contextlib.nullcontext() if lab.is_old else pytest.raises(RouterError, match="must be idle first"):
        await client.add_backend(lab.p, 20.0)
    lab.release.set()
    assert b"choices" in (await busy)[1]
    await lab.wait_for_backends({lab.p.url} if lab.is_old else set())
    with pytest.raises(RouterError, match="not listed as a prefill server"):
        await client.add_backend(lab.dead_p, 2.0)

"""A fake of vllm-ascend's sample proxy, with the behaviour that matters to a supervisor.

Like the real script, it takes all backends on its command line, and has no list endpoint and no failure detection.
It removes a backend only while the proxy is idle, and adds one only after polling it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
from aiohttp import web

ISOLATED = 1e15
TRANSFER = "kv_transfer_params"
OWN_KEY = {"Authorization": f"Bearer {os.environ.get('OPENAI_API_KEY')}"}


def key_of(server: str) -> str:
    return server.replace("localhost", "0.0.0.0").replace("127.0.0.1", "0.0.0.0")


@dataclass
class Pool:
    """The backends of one role in the order they were added, with their load and pending removals."""

    servers: dict[str, str] = field(default_factory=dict)
    load: dict[str, float] = field(default_factory=dict)
    aside: set[str] = field(default_factory=set)

    def add(self, server: str) -> None:
        self.servers.setdefault(key_of(server), server)

    def pick(self) -> str:
        if not self.servers:
            raise LookupError("none available")
        order = list(self.servers)
        return min(order, key=lambda k: (ISOLATED if k in self.aside else self.load.get(k, 0.0), order.index(k)))


class Proxy:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.pools = {"prefill": Pool(), "decode": Pool()}
        for kind, hosts, ports in (
            ("prefill", options.prefiller_hosts, options.prefiller_ports),
            ("decode", options.decoder_hosts, options.decoder_ports),
        ):
            for host, port in zip(hosts, ports, strict=True):
                self.pools[kind].add(f"{host}:{port}")
        self.waiting: dict[str, tuple[str, str, int]] = {}
        self.requests = 0

    # membership

    async def adjust(self, request: web.Request) -> web.Response:
        body = await request.json()
        kind, servers = body.get("type", ""), body.get("instances", [])
        servers = [servers] if isinstance(servers, str) else servers
        if kind not in self.pools:
            return web.json_response({"error": f"Instance type {kind!r} is not supported."})
        if request.path.endswith("add"):
            await self._add(kind, servers)
        else:
            while self.options.fake_remove_waits and self.requests:
                await asyncio.sleep(0.05)
            self._remove(kind, servers)
        listed = {f"current_{k}_instances": list(pool.servers.values()) for k, pool in self.pools.items()}
        return web.json_response({"message": "done", **listed})

    async def _add(self, kind: str, servers: list[str]) -> None:
        for server in servers:
            if self.options.fake_v018 and await self._answers(server):
                self.pools[kind].add(server)
                self.pools[kind].aside.discard(key_of(server))
            elif key_of(server) not in self.pools[kind].servers and key_of(server) not in self.waiting:
                self.waiting[key_of(server)] = (kind, server, 0)

    def _remove(self, kind: str, servers: list[str]) -> None:
        keys, pool = {key_of(s) for s in servers}, self.pools[kind]
        if keys and self.requests:
            pool.aside |= keys
            return
        for key in keys:
            pool.servers.pop(key, None)
            self.waiting.pop(key, None)
        pool.aside -= keys

    async def listen(self) -> None:
        while True:
            for key, (kind, server, tries) in list(self.waiting.items()):
                if await self._answers(server):
                    if key in self.pools[kind].aside:
                        # That of 0.35 ends here with a KeyError.
                        return
                    self.pools[kind].add(server)
                    self.waiting.pop(key, None)
                elif tries + 1 >= self.options.max_waiting_retries:
                    self.waiting.pop(key, None)
                else:
                    self.waiting[key] = (kind, server, tries + 1)
            if not self.requests:
                for pool in self.pools.values():
                    for key in pool.aside:
                        pool.servers.pop(key, None)
                    pool.aside.clear()
            await asyncio.sleep(self.options.waiting_retry_interval)

    async def _answers(self, server: str) -> bool:
        with contextlib.suppress(aiohttp.ClientError, asyncio.TimeoutError):
            url = f"http://{server}/v1/models"
            async with aiohttp.request("GET", url, headers=OWN_KEY, timeout=aiohttp.ClientTimeout(5)) as answer:
                return answer.status == 200
        return False

    async def health(self, _: web.Request) -> web.Response:
        counts = {f"{kind}_instances": len(pool.servers) for kind, pool in self.pools.items()}
        counts |= {} if self.options.fake_v018 else {"request_num": self.requests}
        return web.json_response({"status": "ok", **counts})

    # requests

    async def complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        self.requests += 1
        try:
            if self.options.fake_hang_file and self.options.fake_hang_file.exists():
                await asyncio.Event().wait()
            prefill = {"max_tokens": 1, "stream": False, TRANSFER: {"do_remote_decode": True}}
            first = await self._send("prefill", request.path, body | prefill)
            if first is None:
                return web.Response(status=500, text="Internal Server Error")
            if place := json.loads(first or "{}").get(TRANSFER):
                body[TRANSFER] = place
            # Errors after the first byte of the response are ignored.
            return web.Response(body=await self._send("decode", request.path, body) or b"")
        finally:
            self.requests -= 1

    async def _send(self, kind: str, path: str, body: dict[str, object]) -> bytes | None:
        pool = self.pools[kind]
        try:
            key = pool.pick()
        except LookupError:
            return None
        pool.load[key] = pool.load.get(key, 0.0) + 1
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http,
                http.post(f"http://{pool.servers[key]}{path}", json=body, headers=OWN_KEY) as answer,
            ):
                return await answer.read() if answer.status == 200 else None
        except aiohttp.ClientError:
            return None
        finally:
            pool.load[key] -= 1


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--host", default="localhost")
    parser.add_argument("--port", type=int, default=8000)
    for hosts, ports in (("--prefiller-hosts", "--prefiller-ports"), ("--decoder-hosts", "--decoder-ports")):
        parser.add_argument(hosts, nargs="+", default=["localhost"])
        parser.add_argument(ports, nargs="+", type=int, default=[8001])
    parser.add_argument("--max-retries", type=int)
    parser.add_argument("--max-waiting-retries", type=int, default=3)
    parser.add_argument("--waiting-retry-interval", type=float, default=10)
    parser.add_argument("--fake-remove-waits", action="store_true", help="answer a removal when all are idle")
    parser.add_argument("--fake-v018", action="store_true", help="poll at once, and cancel a pending removal")
    parser.add_argument("--fake-hang-file", type=Path, help="pass nothing on while it exists; a start removes it")
    options = parser.parse_args()
    if options.fake_hang_file:
        options.fake_hang_file.unlink(missing_ok=True)
    proxy = Proxy(options)

    async def run(_: web.Application) -> None:
        proxy.listener = asyncio.create_task(proxy.listen())  # type: ignore[attr-defined]

    app = web.Application()
    app.on_startup.append(run)
    app.router.add_get("/healthcheck", proxy.health)
    app.router.add_post("/instances/{what}", proxy.adjust)
    for path in ("/v1/completions", "/v1/chat/completions"):
        app.router.add_post(path, proxy.complete)
    web.run_app(
        app, host=options.host, port=options.port, print=None, shutdown_timeout=0.5, handler_cancellation=True
    )


if __name__ == "__main__":
    main()

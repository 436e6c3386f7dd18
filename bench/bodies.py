"""`make bench ONLY=bodies`: what an agent's large request costs in the relay, in vllm-router and in nginx.

This process plays the clients and the rank. The proxies take turns, so a change of the host's speed affects all.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import json
import random
import ssl
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp
import psutil
from aiohttp import web

from bench.agent_bodies import build_body
from bench.relay import announce_rank, build_earlier_command, is_listening, read_use, run_program
from tests.support.certs import make_certs
from tests.support.ports import allocate_ports
from tests.support.relay import accepts_connections, build_command, create_settings
from tests.support.waiting import until
from yrnode.config.certificates import read_relay_certificate
from yrnode.injected.middleware import marks
from yrnode.relay.json_body import parse_body

EARLIER_COMMIT = "b66a8e4d"
"""Release 0.4.0, whose relay is the baseline."""
SIZES = (200_000, 600_000, 2_000_000)
COMPARED_SIZE = 600_000
CLIENTS = 4
ROUNDS = 5
BYTES_PER_ROUND = 20_000_000
MAX_CPU_RATIO = 0.7
EARLY_REQUESTS = 2_000
ALL_REQUESTS = 20_000
MAX_GROWTH = 1.1
REQUESTS_PER_SAMPLE = 100
SAMPLES_PER_FIGURE = 5
"""A single sample of the memory depends on the sizes of the last few bodies."""
PATH = "/v1/chat/completions"
_EVENT = b'data: {"id":"chatcmpl-1","choices":[{"index":0,"delta":{"content":"done"},"finish_reason":"stop"}]}\n\n'
_END = marks.DONE + b"\n\n"
_NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    {temporary_paths}
    upstream rank {{ server {rank}; keepalive 8; }}
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_protocols TLSv1.3;
        ssl_certificate {cert};
        ssl_certificate_key {key};
        client_max_body_size 4m;
        client_body_buffer_size 4m;
        location / {{ proxy_pass http://rank; proxy_http_version 1.1; proxy_set_header Connection ""; }}
    }}
}}
"""


@dataclass(frozen=True)
class MeasuredProxy:
    url: str
    process: psutil.Process


async def answer_as_rank(request: web.Request) -> web.Response:
    """Discard the body, and answer with one event."""
    tail = b""
    async for data in request.content.iter_any():
        tail = (tail + data[-100:])[-100:]
    if request.path != PATH:
        return web.json_response({"choices": [], "data": []})
    body = _EVENT + _END
    if marks.TICKET.encode() in tail:
        step = marks.format_mark(b"[3735928559,[[15163]]]")
        body = marks.format_mark(marks.BEGIN, b"serve") + _EVENT + step + marks.format_mark(marks.END) + _END
    return web.Response(body=body, content_type="text/event-stream")


class ProxyBench:
    """Starts proxies in front of one rank, and sends requests through them."""

    def __init__(self, resources: contextlib.AsyncExitStack, rank_url: str) -> None:
        self._resources = resources
        self._rank_url = rank_url
        self._directory = Path(resources.enter_context(tempfile.TemporaryDirectory()))
        certs = make_certs(self._directory)
        self._cert = certs.cert("server")
        self._key = certs.key("server")
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=certs.ca), keepalive_timeout=60)
        self._http = aiohttp.ClientSession(connector=connector, headers={"Content-Type": "application/json"})
        resources.push_async_callback(self._http.close)

    async def start_relay(self, commit: str = "", *, has_tls: bool = False) -> MeasuredProxy:
        settings = create_settings("", tempfile.mkdtemp(dir=self._directory), has_tls=has_tls)
        argv = build_earlier_command(settings, commit) if commit else build_command(settings)
        process = self._resources.enter_context(run_program(argv))
        await until(partial(accepts_connections, settings.list_sockets()[0]))
        await announce_rank(settings, self._rank_url, certificate=read_relay_certificate(self._cert, self._key))
        return MeasuredProxy(f"{'https' if has_tls else 'http'}://127.0.0.1:{settings.port}", process)

    async def start_vllm_router(self, program: str, *flags: str) -> MeasuredProxy:
        port = allocate_ports(2)
        argv = [program, "--host=127.0.0.1", f"--port={port}", f"--worker-urls={self._rank_url}", *flags]
        argv += ["--prometheus-host=127.0.0.1", f"--prometheus-port={port + 1}"]
        process = self._resources.enter_context(run_program(argv))
        await until(partial(is_listening, port))
        return MeasuredProxy(f"http://127.0.0.1:{port}", process)

    async def start_nginx(self, program: str) -> MeasuredProxy:
        port = allocate_ports(1)
        paths = " ".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        rank = self._rank_url.removeprefix("http://")
        text = _NGINX.format(temporary_paths=paths, rank=rank, port=port, cert=self._cert, key=self._key)
        (self._directory / "nginx.conf").write_text(text)
        argv = [program, "-e", "stderr", "-p", str(self._directory), "-c", "nginx.conf"]
        process = self._resources.enter_context(run_program(argv))
        await until((self._directory / "nginx.pid").exists)
        return MeasuredProxy(f"https://127.0.0.1:{port}", process)

    async def send(self, proxy: MeasuredProxy, bodies: Iterable[bytes]) -> None:
        remaining = iter(bodies)

        async def run_client() -> None:
            for body in remaining:
                async with self._http.post(proxy.url + PATH, data=body) as response:
                    text = await response.read()
                    assert text.endswith(_EVENT + _END), text

        await asyncio.gather(*(run_client() for _ in range(CLIENTS)))


@contextlib.asynccontextmanager
async def open_bench() -> AsyncIterator[ProxyBench]:
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer_as_rank)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    async with contextlib.AsyncExitStack() as resources:
        resources.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield ProxyBench(resources, f"http://127.0.0.1:{runner.addresses[0][1]}")


def vary_bodies(bodies: Iterable[bytes]) -> Iterable[bytes]:
    """Make each body a conversation of its own, so that a table by request or by conversation would grow."""
    return (body.replace(b"Read a file", b"%011x" % random.getrandbits(44), 1) for body in bodies)


async def measure_cpu_ms(bench: ProxyBench, proxies: dict[str, MeasuredProxy], size: int) -> dict[str, float]:
    """Return each proxy's mean CPU time for a request."""
    bodies = [build_body(size), build_body(size, is_ascii=True)] * (BYTES_PER_ROUND // size // 2)
    for proxy in proxies.values():
        await bench.send(proxy, bodies[:CLIENTS])
    used_s: Counter[str] = Counter()
    for _ in range(ROUNDS):
        for name, proxy in proxies.items():
            before_s, _ = read_use(proxy.process)
            await bench.send(proxy, bodies)
            used_s[name] += read_use(proxy.process)[0] - before_s
    return {name: 1000 * seconds / ROUNDS / len(bodies) for name, seconds in used_s.items()}


def measure_steps_ms(size: int) -> dict[str, float]:
    """Return the CPU time of the steps that block the relay's event loop."""
    bodies = [build_body(size), build_body(size, is_ascii=True)] * ROUNDS
    steps = {"only parsing": parse_body, "only json.loads": json.loads, "only SHA-256": hashlib.sha256}
    costs = {}
    for name, step in steps.items():
        before_s = time.process_time()
        for body in bodies:
            step(body)
        costs[name] = 1000 * (time.process_time() - before_s) / len(bodies)
    return costs


async def compare_speed(vllm_router: str, nginx: str) -> bool:
    async with open_bench() as bench:
        proxies = {
            "relay": await bench.start_relay(),
            "relay of 0.4.0": await bench.start_relay(EARLIER_COMMIT),
            "vllm-router": await bench.start_vllm_router(vllm_router),
            "vllm-router, round_robin": await bench.start_vllm_router(vllm_router, "--policy=round_robin"),
            "relay, TLS": await bench.start_relay(has_tls=True),
            "relay of 0.4.0, TLS": await bench.start_relay(EARLIER_COMMIT, has_tls=True),
            "nginx, TLS": await bench.start_nginx(nginx),
        }
        costs = {size: await measure_cpu_ms(bench, proxies, size) | measure_steps_ms(size) for size in SIZES}
    print("| CPU time for a request, ms |", *(f"{size // 1000} kB |" for size in SIZES))
    print("|---" * (1 + len(SIZES)) + "|")
    for name in costs[COMPARED_SIZE]:
        print(f"| {name} |", *(f"{costs[size][name]:.1f} |" for size in SIZES))
    ratio = costs[COMPARED_SIZE]["relay"] / costs[COMPARED_SIZE]["vllm-router"]
    return report_ratio(f"CPU time for {COMPARED_SIZE // 1000} kB, relay / vllm-router", ratio, MAX_CPU_RATIO)


async def compare_memory() -> bool:
    """Send bodies of mixed sizes, which fragment a heap more than equal ones. Smaller ones are more frequent."""
    sizes = range(min(SIZES), max(SIZES) + 1, 50_000)
    kinds = [build_body(size, is_ascii=number % 2 == 1) for number, size in enumerate(sizes)]
    bodies = random.Random(1).choices(kinds, weights=[size**-2 for size in sizes], k=ALL_REQUESTS)
    print(f"mean size of a request: {sum(map(len, bodies)) / len(bodies) / 1000:.0f} kB")
    samples = []
    used_mb = []
    async with open_bench() as bench:
        relay = await bench.start_relay(has_tls=True)
        for sent in range(0, ALL_REQUESTS, REQUESTS_PER_SAMPLE):
            await bench.send(relay, vary_bodies(bodies[sent : sent + REQUESTS_PER_SAMPLE]))
            # Unlike the proportional memory, this does not depend on other processes that share the libraries.
            samples.append(relay.process.children()[0].memory_info().rss / 1e6)
            if (count := sent + REQUESTS_PER_SAMPLE) % EARLY_REQUESTS == 0:
                used_mb.append(statistics.mean(samples[-SAMPLES_PER_FIGURE:]))
                print(f"resident memory after {count} requests: {used_mb[-1]:.1f} MB", flush=True)
    return report_ratio(f"memory after {ALL_REQUESTS} / after {EARLY_REQUESTS}", used_mb[-1] / used_mb[0], MAX_GROWTH)


def report_ratio(name: str, ratio: float, limit: float) -> bool:
    print(f"\n{name}: {ratio:.2f}, at most {limit:.2f}: {'met' if ratio <= limit else 'MISSED'}\n", flush=True)
    return ratio <= limit


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=bodies")
    parser.add_argument("vllm_router")
    parser.add_argument("nginx")
    parser.add_argument("--only", choices=("speed", "memory"))
    args = parser.parse_args()
    results = []
    if args.only != "memory":
        results.append(asyncio.run(compare_speed(args.vllm_router, args.nginx)))
    if args.only != "speed":
        results.append(asyncio.run(compare_memory()))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

"""`make bench ONLY=relay`: what a chunk costs in the relay, in vllm-router and in the sample proxy.

One process plays the rank and the clients, so each chunk has its time of sending on the same clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import aiohttp
import psutil
from aiohttp import web

from tests.support.ascend import PROXY
from tests.support.ports import allocate_ports
from tests.support.relay import build_command, create_settings
from tests.support.waiting import until
from yrnode.relay.rank import marks

LOADS = {10: 0.02, 1000: 0.5}
"""By the number of streams, the seconds between two chunks of one."""
RAMP_S = 10.0
WINDOW_S = 8.0
REST_S = 8.0
PROMPT = "word " * 800
_CHUNK = (
    b'data: {"id":"chatcmpl-8c1f0a2b","object":"chat.completion.chunk","created":1790000000,"model":"demo","choices":'
    b'[{"index":0,"delta":{"content":"@%f@"},"logprobs":null,"finish_reason":null,"token_ids":null}]}\n\n'
)


class Streams:
    def __init__(self) -> None:
        self.period_s = 0.0
        """0 ends them."""
        self.open = 0
        self.delays: list[float] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        body = json.loads(await request.read() or "{}")
        # vllm-router first sends the body to a route that renders the prompt.
        if not (body.get("stream") and request.path.endswith("/completions")):
            return web.json_response({"choices": [], "data": []})
        is_marked = marks.has_ticket(body)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(is_marked * marks.format_mark(marks.BEGIN, b"serve"))
        self.open += 1
        while self.period_s:
            await response.write(_CHUNK % time.monotonic() + is_marked * marks.format_mark(b"[3735928559,[[15163]]]"))
            await asyncio.sleep(self.period_s)
        await response.write(is_marked * marks.format_mark(marks.END) + marks.DONE + b"\n\n")
        return response

    async def read(self, http: aiohttp.ClientSession, port: int, after_s: float) -> None:
        await asyncio.sleep(after_s)
        body = {"model": "demo", "stream": True, "messages": [{"role": "user", "content": PROMPT}]}
        async with http.post(f"http://127.0.0.1:{port}/v1/chat/completions", json=body) as answer:
            answer.raise_for_status()
            async for line in answer.content:
                if b"@" in line:
                    self.delays.append(time.monotonic() - float(line.split(b"@")[1]))


@contextlib.contextmanager
def run_program(argv: Sequence[str]) -> Iterator[psutil.Process]:
    process = psutil.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        for each in (*process.children(recursive=True), process):
            each.kill()
        process.wait()


def read_use(process: psutil.Process) -> tuple[float, float]:
    """CPU seconds, and proportional memory in MB."""
    tree = process, *process.children(recursive=True)
    return sum(sum(p.cpu_times()[:2]) for p in tree), sum(p.memory_full_info().pss for p in tree) / 1e6


async def measure(streams: Streams, name: str, port: int, process: psutil.Process, count: int) -> None:
    streams.period_s, streams.open = LOADS[count], 0
    _, idle_mb = read_use(process)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        reading = asyncio.gather(*(streams.read(http, port, n * 1.07 * RAMP_S / max(LOADS)) for n in range(count)))
        await until(lambda: streams.open == count, 240, lambda: f"{name} has {streams.open} streams")
        await asyncio.sleep(2)
        before_s, _ = read_use(process)
        streams.delays = []
        await asyncio.sleep(WINDOW_S)
        after_s, busy_mb = read_use(process)
        delays = list(streams.delays)
        streams.period_s = 0.0
        await reading
    await asyncio.sleep(REST_S * (count == max(LOADS)))
    cpu_us = 1e6 * (after_s - before_s) / len(delays)
    times = " | ".join(f"{1000 * statistics.quantiles(delays, n=100)[at]:.2f}" for at in (49, 98))
    memory = f"{idle_mb:.0f}, {busy_mb:.0f}, {read_use(process)[1]:.0f}"
    print(f"| {name} | {count} | {len(delays) / WINDOW_S:.0f} | {cpu_us:.0f} | {times} | {memory} |", flush=True)


async def is_listening(port: int) -> bool:
    with contextlib.suppress(aiohttp.ClientError):
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/health"):
            return True
    return False


async def main(vllm_router: str, lab: Path, directory: str) -> None:
    streams = Streams()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", streams.answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    rank = allocate_ports(5)
    await web.TCPSite(runner, "127.0.0.1", rank, backlog=4096).start()
    url = f"http://127.0.0.1:{rank}"
    servers = [
        f"--{role}-{flag}" for role in ("prefiller", "decoder") for flag in ("hosts=127.0.0.1", f"ports={rank}")
    ]
    programs = {
        "nothing": ["sleep", "600"],
        "relay": build_command(create_settings(url, directory, port=rank + 1)),
        "vllm-router": [
            vllm_router,
            "--host=127.0.0.1",
            f"--port={rank + 2}",
            f"--worker-urls={url}",
            f"--prometheus-port={rank + 4}",
        ],
        "sample proxy": [
            str(lab / "bin/python"),
            str(lab / PROXY),
            "--host=127.0.0.1",
            f"--port={rank + 3}",
            *servers,
        ],
    }
    print("| through | streams | chunks/s | CPU, µs a chunk | delay, median ms | 99 % | MB before, during, after |")
    print("|---" * 7 + "|")
    for port, (name, argv) in enumerate(programs.items(), rank):
        with run_program(argv) as process:
            await until(partial(is_listening, port))
            for count in LOADS:
                await measure(streams, name, port, process, count)
    await runner.cleanup()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory() as run_dir:
        asyncio.run(main(sys.argv[1], Path(sys.argv[2]), run_dir))

"""`make bench ONLY=relay`: what a chunk costs in the relay and in the routers, and its mark in the rank.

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
from dataclasses import asdict, dataclass, fields
from functools import partial
from pathlib import Path

import aiohttp
import psutil
from aiohttp import web

from bench.marks_cost import measure_marks
from tests.support.ascend import PROXY
from tests.support.ports import allocate_ports
from tests.support.relay import build_command, create_settings, create_state
from tests.support.releases import build_release
from tests.support.waiting import until
from yrnode.injected.middleware import marks
from yrnode.programs.relay.program import ALLOCATOR
from yrnode.programs.router.relay_health import exchange_state
from yrnode.relay.protocol.messages import RelaySettings

LOADS = {10: 0.02, 1000: 0.5}
"""By the number of streams, the seconds between two chunks of one."""
RAMP_S = 10.0
WINDOW_S = 8.0
REST_S = 8.0
MAX_CPU_RATIO = 1.5
MAX_SHARE_OF_MARKS = 0.1
EARLIER = "relay of 0.3.0"
EARLIER_COMMIT = "2ac813c2"
PROMPT = "word " * 800
_CHUNK = (
    b'data: {"id":"chatcmpl-8c1f0a2b","object":"chat.completion.chunk","created":1790000000,"model":"demo","choices":'
    b'[{"index":0,"delta":{"content":"@%f@"},"logprobs":null,"finish_reason":null,"token_ids":null}]}\n\n'
)


@dataclass(frozen=True)
class Cost:
    chunk_us: float
    busy_mb: float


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
            # The relay ends its other processes as soon as one is killed.
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()


def read_use(process: psutil.Process) -> tuple[float, float]:
    """CPU seconds, also of ended children, and proportional memory in MB."""
    tree = process, *process.children(recursive=True)
    return sum(sum(p.cpu_times()[:4]) for p in tree), sum(p.memory_full_info().pss for p in tree) / 1e6


async def measure(streams: Streams, name: str, port: int, process: psutil.Process, count: int) -> Cost:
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
    return Cost(cpu_us, busy_mb)


async def is_listening(port: int) -> bool:
    with contextlib.suppress(aiohttp.ClientError):
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/health"):
            return True
    return False


def build_earlier_command(settings: RelaySettings, commit: str) -> list[str]:
    programs = build_release(commit)
    return build_relay_command(settings, programs / "python", programs.parent / "source")


def build_relay_command(settings: RelaySettings, python: Path, source: Path) -> list[str]:
    """Return the command of another relay. It leaves out the settings at their default, which 0.3.0 lacks."""
    defaults = {field.name: field.default for field in fields(settings)}
    known = {name: value for name, value in asdict(settings).items() if value != defaults[name]}
    variables = map("=".join, {**ALLOCATOR, "PYTHONPATH": ""}.items())
    script = source / "yrnode/relay/__main__.py"
    return ["env", *variables, str(python), "-s", str(script), json.dumps(known)]


async def announce_rank(settings: RelaySettings, url: str, **further: object) -> None:
    """Send what the daemon sends with `router.kind: relay`."""
    state = create_state(groups=["serve"], is_complete=True)
    routes = {"router_kind": "relay", "models": {"serve": ["demo"]}, "backends": [{"url": url, "group": "serve"}]}
    await exchange_state(settings.list_sockets()[0], state | routes | further)


async def measure_programs(vllm_router: str, lab: Path, directory: str) -> dict[str, Cost]:
    """Print a row for each program and load, and return the costs at the highest load."""
    streams = Streams()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", streams.answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    rank = allocate_ports(6)
    await web.TCPSite(runner, "127.0.0.1", rank, backlog=4096).start()
    url = f"http://127.0.0.1:{rank}"
    servers = [
        f"--{role}-{flag}" for role in ("prefiller", "decoder") for flag in ("hosts=127.0.0.1", f"ports={rank}")
    ]
    relay = create_settings("", directory, port=rank + 1)
    programs = {
        "nothing": ["sleep", "600"],
        "relay": build_command(relay),
        "vllm-router": [
            vllm_router,
            "--host=127.0.0.1",
            f"--port={rank + 2}",
            f"--worker-urls={url}",
            f"--prometheus-port={rank + 5}",
        ],
        "sample proxy": [
            str(lab / "bin/python"),
            str(lab / PROXY),
            "--host=127.0.0.1",
            f"--port={rank + 3}",
            *servers,
        ],
        EARLIER: build_earlier_command(create_settings(url, directory, port=rank + 4), EARLIER_COMMIT),
    }
    costs = {}
    print("| through | streams | chunks/s | CPU, µs a chunk | delay, median ms | 99 % | MB before, during, after |")
    print("|---" * 7 + "|")
    for port, (name, argv) in enumerate(programs.items(), rank):
        with run_program(argv) as process:
            await until(partial(is_listening, port))
            if name == "relay":
                await announce_rank(relay, url)
            for count in sorted(LOADS):
                costs[name] = await measure(streams, name, port, process, count)
    await runner.cleanup()
    return costs


async def main(vllm_router: str, lab: Path, directory: str) -> None:
    costs = await measure_programs(vllm_router, lab, directory)
    share_of_marks = await measure_marks(lab.name, Path(directory, "lab"))
    relay = costs["relay"]
    figures = {
        "CPU time for a chunk, relay / vllm-router": (relay.chunk_us / costs["vllm-router"].chunk_us, MAX_CPU_RATIO),
        "CPU time of the API server, with / without marks": (1 + share_of_marks, 1 + MAX_SHARE_OF_MARKS),
        f"memory for {max(LOADS)} streams, relay / {EARLIER}": (relay.busy_mb / costs[EARLIER].busy_mb, 1.0),
    }
    print()
    for name, (ratio, limit) in figures.items():
        print(f"{name}: {ratio:.2f}, at most {limit:.2f}: {'met' if ratio <= limit else 'MISSED'}")


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory() as run_dir:
        asyncio.run(main(sys.argv[1], Path(sys.argv[2]), run_dir))

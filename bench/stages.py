"""`make bench ONLY=stages`: what a turn through prefill and decode costs in the relay, and in the sample proxy.

Both stand before the same two ranks of the fake vLLM, and take turns. The fake runs the handoff and the marks,
but not the middleware's parsing of the body.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import time
import uuid
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
import psutil

from bench.proxies import is_listening, read_cpu_s, run_program
from tests.support.ascend import PROXY
from tests.support.cluster_file import RARE_TESTS
from tests.support.ports import allocate_ports
from tests.support.relayed_node import STAGES, build_fake_stage, relayed
from tests.support.waiting import until

BODY_BYTES = 600_000
MESSAGES = 200
CHUNKS = 500
LONG_TURNS = 6
SHORT_TURNS = 30
"""They have two chunks, and measure only the time to the first token."""
MAX_CPU_RATIO = 0.5
LINE = '        result = compute("value", index)\n'
RANK_ARGS = {
    "max-model-len": "256K",
    "max-num-batched-tokens": 262144,
    "block-size": 128,
    "fake-prefill-rate": 1e9,
    "fake-token-time": 0.003,
}


@dataclass
class Router:
    name: str
    url: str
    process: psutil.Process
    cpu_s: list[float] = field(default_factory=list)
    cpu_of_ranks_s: list[float] = field(default_factory=list)
    first_token_s: list[float] = field(default_factory=list)


def build_body(chunks: int) -> bytes:
    """Return a new conversation of a coding agent."""
    text = LINE * (BODY_BYTES // MESSAGES // len(json.dumps(LINE)[1:-1]))
    messages = [{"role": "system", "content": uuid.uuid4().hex}]
    messages += [{"role": ("assistant", "user")[number % 2], "content": text} for number in range(MESSAGES)]
    body = {"model": "tiny", "messages": messages, "max_tokens": chunks, "ignore_eos": True, "stream": True}
    return json.dumps(body).encode()


async def send_turn(http: aiohttp.ClientSession, router: Router, chunks: int) -> float:
    """Return the time to the first token."""
    body = build_body(chunks)
    arrivals = []
    began = time.monotonic()
    async with http.post(f"{router.url}/v1/chat/completions", data=body) as response:
        async for line in response.content:
            if line.startswith(b"data: {") and json.loads(line[5:])["choices"][0]["delta"].get("content"):
                arrivals.append(time.monotonic())
    if len(arrivals) != chunks:
        raise RuntimeError(f"{router.name} has sent {len(arrivals)} of {chunks} chunks")
    return arrivals[0] - began


def sum_cpu_s(*processes: psutil.Process) -> float:
    return sum(map(read_cpu_s, processes))


async def measure(routers: list[Router], ranks: list[psutil.Process]) -> None:
    async with aiohttp.ClientSession(headers={"Content-Type": "application/json"}, raise_for_status=True) as http:
        # The first turns import modules and open connections.
        for router in routers * 2:
            await send_turn(http, router, 2)
        for router in routers * LONG_TURNS:
            ranks_before_s = sum_cpu_s(*ranks)
            before_s = sum_cpu_s(router.process)
            await send_turn(http, router, CHUNKS)
            router.cpu_s.append(sum_cpu_s(router.process) - before_s)
            router.cpu_of_ranks_s.append(sum_cpu_s(*ranks) - ranks_before_s)
        for router in routers * SHORT_TURNS:
            router.first_token_s.append(await send_turn(http, router, 2))


def print_results(relay: Router, proxy: Router) -> None:
    print(f"A body has {len(build_body(CHUNKS)) / 1000:.0f} kB.\n")
    print("| through | CPU time for a turn, ms | in both ranks, ms | TTFT, median ms | quartiles |")
    print("|---" * 5 + "|")
    for router in (relay, proxy):
        own_ms, ranks_ms = (1000 * statistics.mean(times) for times in (router.cpu_s, router.cpu_of_ranks_s))
        low, median, high = (1000 * seconds for seconds in statistics.quantiles(router.first_token_s))
        print(f"| {router.name} | {own_ms:.0f} | {ranks_ms:.0f} | {median:.0f} | {low:.0f}, {high:.0f} |")
    figures = {
        "CPU time for a turn": (sum(relay.cpu_s) / sum(proxy.cpu_s), MAX_CPU_RATIO),
        "TTFT": (statistics.median(relay.first_token_s) / statistics.median(proxy.first_token_s), 1.0),
    }
    print()
    for name, (ratio, limit) in figures.items():
        print(
            f"{name}, relay / sample proxy: {ratio:.2f}, at most {limit:.2f}: {'met' if ratio <= limit else 'MISSED'}"
        )


def build_proxy_command(lab: Path, port: int, prefill_url: str, decode_url: str) -> list[str]:
    words = [str(lab / "bin/python"), str(lab / PROXY), "--host=127.0.0.1", f"--port={port}"]
    for role, url in (("prefiller", urlsplit(prefill_url)), ("decoder", urlsplit(decode_url))):
        words += [f"--{role}-hosts={url.hostname}", f"--{role}-ports={url.port}"]
    return words


async def main(lab: Path) -> None:
    groups = {"prefill": build_fake_stage("producer", RANK_ARGS), "decode": build_fake_stage("consumer", RANK_ARGS)}
    port = allocate_ports(1)
    with relayed(groups, STAGES, checks=RARE_TESTS) as node:
        node.wait_for_state(seconds=90)
        pids = node.pids()
        with run_program(build_proxy_command(lab, port, *map(node.get_rank_url, groups))) as process:
            await until(partial(is_listening, port))
            relay = Router("the relay", node.url, psutil.Process(pids["router"]))
            proxy = Router("the sample proxy", f"http://127.0.0.1:{port}", process)
            await measure([relay, proxy], [psutil.Process(pids[f"rank/{group}/0"]) for group in groups])
    print_results(relay, proxy)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))

"""What the marks cost a real API server: the same streams with and without a ticket, in turns."""

from __future__ import annotations

import asyncio
import statistics
from pathlib import Path
from typing import Any

import aiohttp
import psutil

from tests.support import recited
from tests.support.ascend import RANK_ENV, create_lab
from tests.support.ascend_cluster import build_group
from tests.support.relay import open_client
from tests.support.relayed_node import relayed
from tests.support.streams import CHAT, MESSAGES, RESPONSES
from yrnode.injected.middleware import marks

STREAMS = 32
TOKENS = 150
ROUNDS = 7
_CHAT = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": TOKENS}
_BODIES = {CHAT: _CHAT, MESSAGES: _CHAT, RESPONSES: {"input": "Hello", "max_output_tokens": TOKENS}}


async def measure_round(http: aiohttp.ClientSession, url: str, body: dict[str, Any], server: psutil.Process) -> float:
    """Return the server's CPU time for one event, in µs."""

    async def count_events() -> int:
        async with http.post(url, json={"model": "tiny", "stream": True, **body}, raise_for_status=True) as answer:
            stream = await answer.read()
        assert (marks.format_mark(marks.END) in stream) == marks.has_ticket(body), stream[-300:]
        return stream.count(b"data: {")

    before_s = sum(server.cpu_times()[:2])
    events = await asyncio.gather(*(count_events() for _ in range(STREAMS)))
    return 1e6 * (sum(server.cpu_times()[:2]) - before_s) / sum(events)


async def compare_apis(url: str, server: psutil.Process) -> float:
    """Print a row for each API, and return the largest share that the marks add."""
    print("\n| API server | µs an event | with marks | added, median of the rounds | least, most |")
    print("|---" * 5 + "|")
    medians = []
    async with open_client() as http:
        for path, body in _BODIES.items():
            pair = body, {**body, marks.ARGUMENTS: marks.create_ticket()}
            # The first requests of an API build its schemas.
            await measure_round(http, url + path, body, server)
            rounds = [[await measure_round(http, url + path, each, server) for each in pair] for _ in range(ROUNDS)]
            added = [marked / plain - 1 for plain, marked in rounds]
            medians.append(statistics.median(added))
            times = " | ".join(f"{statistics.median(column):.0f}" for column in zip(*rounds, strict=True))
            print(f"| {path} | {times} | {medians[-1]:.1%} | {min(added):.1%}, {max(added):.1%} |", flush=True)
    return max(medians)


async def measure_marks(release: str, directory: Path) -> float:
    """Start one rank of the lab, and return the same as `compare_apis`."""
    lab = create_lab(release, directory)
    group = build_group(lab, {}, args=recited.PARSERS, env=RANK_ENV | lab.quick_env)
    with relayed({"serve": group}, programs={"vllm": str(lab.vllm), "python": str(lab.python)}) as node:
        node.wait_for_state()
        return await compare_apis(node.get_rank_url("serve"), psutil.Process(node.pids()["rank/serve/0"]))

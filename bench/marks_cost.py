"""`make bench ONLY=marks`: what the marks cost a real API server, which gets streams with and without a ticket."""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import psutil

from bench.agent_bodies import build_body
from bench.proxies import read_own_cpu_s, report_ratio
from tests.support import recited
from tests.support.ascend import RANK_ENV, create_lab
from tests.support.ascend_cluster import build_group
from tests.support.relay import open_client
from tests.support.relayed_node import relayed
from tests.support.streams import CHAT, MESSAGES, RESPONSES
from yrnode.injected.middleware import marks

TOKENS = 150
ROUNDS = 7
MAX_CPU_RATIO = 1.1
LONG_PROMPT_BYTES = 200_000
MAX_MODEL_LENGTH = 1 << 18


@dataclass(frozen=True)
class StreamCase:
    path: str
    prompt: dict[str, Any]
    streams: int


def create_cases() -> dict[str, StreamCase]:
    chat = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": TOKENS}
    conversation = json.loads(build_body(LONG_PROMPT_BYTES))["messages"]
    return {
        CHAT: StreamCase(CHAT, chat, 32),
        MESSAGES: StreamCase(MESSAGES, chat, 32),
        RESPONSES: StreamCase(RESPONSES, {"input": "Hello", "max_output_tokens": TOKENS}, 32),
        f"{CHAT}, {LONG_PROMPT_BYTES // 1000} kB": StreamCase(CHAT, chat | {"messages": conversation}, 2),
    }


async def measure_round(
    http: aiohttp.ClientSession, url: str, body: dict[str, Any], streams: int, server: psutil.Process
) -> float:
    """Return the server's CPU time for one request, in ms."""

    async def read_stream() -> None:
        async with http.post(url, json={"model": "tiny", "stream": True, **body}) as answer:
            stream = await answer.read()
        assert answer.ok, stream
        assert (marks.format_mark(marks.END) in stream) == marks.has_ticket(body), stream[-300:]

    before_s = read_own_cpu_s(server)
    await asyncio.gather(*(read_stream() for _ in range(streams)))
    return 1000 * (read_own_cpu_s(server) - before_s) / streams


async def compare_cases(url: str, server: psutil.Process, rounds: int) -> float:
    """Print a row for each case, and return the largest share that the marks add."""
    print("| API server | ms a request | with marks | added, median of the rounds | least, most |")
    print("|---" * 5 + "|")
    medians = []
    async with open_client() as http:
        for name, case in create_cases().items():
            measure = partial(measure_round, http, url + case.path, streams=case.streams, server=server)
            pair = case.prompt, {**case.prompt, marks.ARGUMENTS: marks.create_ticket()}
            # The first requests of an API build its schemas, and fill the prefix cache.
            await measure(case.prompt)
            costs = [[await measure(body) for body in pair] for _ in range(rounds)]
            added = [marked / plain - 1 for plain, marked in costs]
            medians.append(statistics.median(added))
            times = " | ".join(f"{statistics.median(column):.1f}" for column in zip(*costs, strict=True))
            print(f"| {name} | {times} | {medians[-1]:.1%} | {min(added):.1%}, {max(added):.1%} |", flush=True)
    return max(medians)


async def measure_marks(release: str, directory: Path, rounds: int) -> float:
    """Start one rank of the lab, and return the same as `compare_cases`."""
    lab = create_lab(release, directory)
    group = build_group(
        lab, {}, args=recited.PARSERS | {"max-model-len": MAX_MODEL_LENGTH}, env=RANK_ENV | lab.quick_env
    )
    with relayed({"serve": group}, programs={"vllm": str(lab.vllm), "python": str(lab.python)}) as node:
        node.wait_for_state()
        return await compare_cases(node.get_rank_url("serve"), psutil.Process(node.pids()["rank/serve/0"]), rounds)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=marks")
    parser.add_argument("release")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        share = asyncio.run(measure_marks(args.release, Path(directory), args.rounds))
    return 0 if report_ratio("CPU time of the API server, with / without marks", 1 + share, MAX_CPU_RATIO) else 1


if __name__ == "__main__":
    sys.exit(main())

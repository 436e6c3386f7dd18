"""`make bench ONLY=relay`: what a chunk and a request cost in the relay, in vllm-router and in nginx.

The proxies take turns, so a change of the host's speed affects all. A ratio is the median of those within each round.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import json
import resource
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.agent_bodies import build_body
from bench.bare_http import TIMEOUT_S, MockRank, RankConnection, connect_clients, run_mock_rank, send_bodies
from bench.proxies import MeasuredProxy, read_checkout, report_ratio, run_nginx, run_relay, run_vllm_router
from tests.support.waiting import until

RELAY = "relay"
PEER = "vllm-router"
ROUNDS = 7
STREAMS = 1000
STREAMS_PER_BATCH = 50
PEER_REPEATS = 4
FIRST_STEPS = 10
"""The steps that are not measured, because the first events of a stream do not take the relay's fast path."""
MEASURED_S = 2
SMALL_REQUESTS = 1500
SMALL_CLIENTS = 16
LARGE_BYTES_PER_ROUND = 60_000_000
LARGE_CLIENTS = 4
CPU = "CPU time, µs"
MEDIAN_DELAY = "median delay, ms"
LONG_DELAY = "99th percentile of the delay, ms"
MEMORY = "memory, MB"
CHUNK_TARGETS = {CPU: 1.2, LONG_DELAY: 2, MEMORY: 0.65}

Figures = dict[str, float]


@dataclass(frozen=True)
class Load:
    measure: Callable[[MockRank, MeasuredProxy], Awaitable[Figures]]
    targets: Figures
    """The highest ratios of the relay's figures to those of vllm-router."""


def build_chat(number: int, words: int, *, is_stream: bool) -> bytes:
    messages = [{"role": "user", "content": f"{number:08} " + "word " * words}]
    return json.dumps({"model": "demo", "messages": messages, "stream": is_stream}, separators=(",", ":")).encode()


async def send_steps(streams: Sequence[RankConnection], steps: int, step_ms: int) -> None:
    """Send one event on each stream in each step, spread evenly over its milliseconds."""
    began_at = time.monotonic()
    for tick in range(steps * step_ms):
        for stream in streams[tick % step_ms :: step_ms]:
            stream.send_event()
        await asyncio.sleep(began_at + (tick + 1) / 1000 - time.monotonic())


async def measure_chunks(tokens_per_s: int, rank: MockRank, proxy: MeasuredProxy) -> Figures:
    async def deliver_steps(steps: int) -> list[float]:
        for client in clients:
            client.delays_s.clear()
        await send_steps(rank.streams, steps, 1000 // tokens_per_s)
        await until(lambda: all(len(client.delays_s) == steps for client in clients))
        return [delay_s for client in clients for delay_s in client.delays_s]

    rank.holds_streams = True
    rank.streams = []
    async with connect_clients(proxy, STREAMS) as clients:
        responses = []
        for number, client in enumerate(clients, start=1):
            responses.append(client.send(build_chat(number, 800, is_stream=True)))
            if number % STREAMS_PER_BATCH == 0:
                await until(lambda: len(rank.streams) == len(responses), 10, lambda: f"{len(rank.streams)} streams")
        for _ in range(FIRST_STEPS):
            await deliver_steps(1)
        before_s = proxy.read_cpu_s()
        delays_s = await deliver_steps(MEASURED_S * tokens_per_s)
        used_s = proxy.read_cpu_s() - before_s
        used_mb = proxy.read_mb()
        for stream in rank.streams:
            stream.end_stream()
        await asyncio.wait_for(asyncio.gather(*responses), TIMEOUT_S)
    percentiles = statistics.quantiles(delays_s, n=100)
    return {
        CPU: 1e6 * used_s / len(delays_s),
        MEDIAN_DELAY: 1000 * percentiles[49],
        LONG_DELAY: 1000 * percentiles[98],
        MEMORY: used_mb,
    }


async def measure_requests(bodies: Sequence[bytes], parallel: int, rank: MockRank, proxy: MeasuredProxy) -> Figures:
    rank.holds_streams = False
    async with connect_clients(proxy, parallel) as clients:
        await send_bodies(clients, bodies[: 2 * parallel])
        before_s = proxy.read_cpu_s()
        await send_bodies(clients, bodies)
        return {CPU: 1e6 * (proxy.read_cpu_s() - before_s) / len(bodies)}


def create_large_load(size: int, targets: Figures) -> Load:
    bodies = [build_body(size), build_body(size, is_ascii=True)] * (LARGE_BYTES_PER_ROUND // size // 2)
    return Load(partial(measure_requests, bodies, LARGE_CLIENTS), targets)


def create_loads() -> dict[str, Load]:
    small = [build_chat(number, 200, is_stream=False) for number in range(SMALL_REQUESTS)]
    return {
        "chunk": Load(partial(measure_chunks, 25), CHUNK_TARGETS),
        "slow-chunk": Load(partial(measure_chunks, 10), CHUNK_TARGETS),
        "1kB": Load(partial(measure_requests, small, SMALL_CLIENTS), {CPU: 4}),
        "200kB": create_large_load(200_000, {CPU: 0.7}),
        "600kB": create_large_load(600_000, {CPU: 0.5}),
        "2MB": create_large_load(2_000_000, {}),
    }


async def measure_round(proxy: str, measure: Callable[[], Awaitable[Figures]]) -> Figures:
    """Measure one round. That of vllm-router is repeated if one of its requests does not reach the rank."""
    for _ in range(PEER_REPEATS if proxy.startswith(PEER) else 0):
        try:
            return await measure()
        except AssertionError as e:
            print(f"{proxy} has stalled, so its round is repeated: {e}", flush=True)
    return await measure()


async def run_rounds(load: Load, args: argparse.Namespace) -> dict[str, list[Figures]]:
    """Return each proxy's figures in each round. The proxies are new, so that no other load affects their memory."""
    async with run_mock_rank() as rank, contextlib.AsyncExitStack() as running:
        programs = {
            RELAY: run_relay(rank.url),
            PEER: run_vllm_router(rank.url, args.vllm_router),
            "nginx": run_nginx(rank.url, args.nginx),
        }
        if args.variants:
            programs[f"{RELAY}, TLS"] = run_relay(rank.url, has_tls=True)
            programs[f"{PEER}, round_robin"] = run_vllm_router(rank.url, args.vllm_router, "--policy=round_robin")
        for checkout in args.baseline:
            programs[checkout.name] = run_relay(rank.url, read_checkout(checkout))
        proxies = {name: await running.enter_async_context(program) for name, program in programs.items()}
        rounds: dict[str, list[Figures]] = {name: [] for name in proxies}
        for number in range(args.rounds):
            for name in reversed(proxies) if number % 2 else proxies:
                rounds[name].append(await measure_round(name, partial(load.measure, rank, proxies[name])))
                gc.collect()
    return rounds


def report_load(title: str, load: Load, rounds: dict[str, list[Figures]]) -> bool:
    """Print each figure with its ratio to vllm-router's and the ratio's range. Return whether the targets are met."""

    def list_ratios(name: str, figure: str) -> list[float]:
        return [own[figure] / peer[figure] for own, peer in zip(rounds[name], rounds[PEER], strict=True)]

    def format_cell(name: str, figure: str) -> str:
        value = statistics.median(figures[figure] for figures in rounds[name])
        ratios = list_ratios(name, figure)
        return f"{value:.2f}: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"

    columns = list(rounds[PEER][0])
    print(f"\n| {title} | {' | '.join(columns)} |\n|---{'|---' * len(columns)}|")
    for name in rounds:
        print(f"| {name} | {' | '.join(format_cell(name, figure) for figure in columns)} |")
    results = [
        report_ratio(f"{figure}, {RELAY} / {PEER}", statistics.median(list_ratios(RELAY, figure)), target)
        for figure, target in load.targets.items()
    ]
    return all(results)


def main() -> int:
    loads = create_loads()
    parser = argparse.ArgumentParser(prog="make bench ONLY=relay")
    parser.add_argument("vllm_router")
    parser.add_argument("nginx")
    parser.add_argument("--only", nargs="+", choices=loads, default=loads)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--variants", action="store_true", help="add the relay with TLS, and the policy round_robin")
    parser.add_argument("--baseline", type=Path, nargs="+", default=(), help="add checkouts, each with its .venv")
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # A collection in this process would count as a delay of the proxy.
    gc.disable()
    has_sha = {"sha_ni", "sha2"} & set(Path("/proc/cpuinfo").read_text().split())
    print(f"The cores have {'' if has_sha else 'no '}SHA instructions.")
    results = [report_load(name, loads[name], asyncio.run(run_rounds(loads[name], args))) for name in args.only]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

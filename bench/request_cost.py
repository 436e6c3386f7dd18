"""`make bench ONLY=records`: what the records and the access log cost, beside the relay of 0.5.0, which has neither.

This process plays the clients, the rank and the daemon. The two relays take turns, and the first one alternates.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ipaddress
import json
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp
import psutil
from aiohttp import web

from bench.agent_bodies import build_body
from bench.bodies import PATH, answer_as_rank, report_ratio, vary_bodies
from bench.relay import Streams, build_earlier_command, run_program
from tests.support.access_log import read_access_log
from tests.support.relay import accepts_connections, build_command, create_settings, create_state
from tests.support.waiting import until
from yrnode.programs.router.relay_health import exchange_state
from yrnode.relay.protocol.messages import RelaySettings

EARLIER_COMMIT = "75924cd1"
"""Release 0.5.0, whose relay is the baseline."""
ROUNDS = 7
MAX_CPU_RATIO = 1.15
STREAMS = 100
CHUNK_PERIOD_S = 0.04
WINDOW_S = 1.5
BODY_BYTES = 200_000
BODIES_PER_ROUND = 300
CLIENTS = 4
FLOOD_CLIENTS = 16
ADDRESSES = 20_000
REQUESTS_PER_ADDRESS = 10
MAX_GROWTH = 1.1
REPORT_PERIOD_S = 0.5
KEY = "sk-of-the-benchmark"
FIRST_ADDRESS = ipaddress.ip_address("10.0.0.1")


@dataclass(frozen=True)
class MeasuredRelay:
    settings: RelaySettings
    worker: psutil.Process
    log_dir: Path

    def read_cpu_s(self) -> float:
        """Return the time of all its threads. Unlike `cpu_times`, this is not rounded to 10 ms."""
        files = Path(f"/proc/{self.worker.pid}/task").glob("*/schedstat")
        return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def build_state(rank_url: str, log_dir: Path, *, is_earlier: bool) -> dict[str, object]:
    """Return what the daemon sends with `router.kind: relay`, an API key and a gateway on this host."""
    keys = {"models": ["demo"], "keys": [KEY], "next_keys": [KEY], "generation": "1"}
    access = {"is_guarded": True, "groups": {"serve": keys}, "has_outdated_router": False, "health_path": "/health"}
    access |= {"further_paths": [], "node_secrets": [], "node_addresses": [], "gateways": ["127.0.0.1"]}
    access |= {"prefill_groups": {}, "test_sources": []}
    backend = {"url": rank_url, "group": "serve", "rank": "rank/serve/0", "capacity": 128, "max_load": 160}
    state = create_state(groups=["serve"], is_complete=True)
    state |= {"router_kind": "relay", "models": {"serve": ["demo"]}, "backends": [backend], "access": access}
    if is_earlier:
        return state
    log = {"directory": str(log_dir), "max_bytes": 256 << 20}
    return state | {"versions": {"serve": {"revision": "1-a", "generation": 1}}, "access_log": log}


@contextlib.asynccontextmanager
async def run_rank(handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> AsyncIterator[str]:
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def run_relay(rank_url: str, *, is_earlier: bool = False) -> AsyncIterator[MeasuredRelay]:
    async def play_daemon() -> None:
        while True:
            await exchange_state(settings.list_sockets()[0], state)
            await asyncio.sleep(REPORT_PERIOD_S)

    with tempfile.TemporaryDirectory() as directory:
        settings = create_settings("", directory, awaits_rules=True)
        state = build_state(rank_url, Path(directory), is_earlier=is_earlier)
        argv = build_earlier_command(settings, EARLIER_COMMIT) if is_earlier else build_command(settings)
        with run_program(argv) as process:
            await until(partial(accepts_connections, settings.list_sockets()[0]))
            daemon = asyncio.create_task(play_daemon())
            try:
                yield MeasuredRelay(settings, process.children()[0], Path(directory))
            finally:
                daemon.cancel()


def open_session() -> aiohttp.ClientSession:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"}
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=headers)


async def send_requests(relay: MeasuredRelay, requests: Iterable[tuple[bytes, dict[str, str]]], clients: int) -> None:
    """`requests`: the body and the further headers of each."""
    remaining = iter(requests)
    url = f"http://127.0.0.1:{relay.settings.port}{PATH}"

    async def run_client(http: aiohttp.ClientSession) -> None:
        for body, headers in remaining:
            async with http.post(url, data=body, headers=headers) as response:
                text = await response.read()
                assert text.endswith(b"[DONE]\n\n"), text

    async with open_session() as http:
        await asyncio.gather(*(run_client(http) for _ in range(clients)))


async def measure_request_s(relay: MeasuredRelay) -> float:
    kinds = [build_body(BODY_BYTES), build_body(BODY_BYTES, is_ascii=True)]
    requests = [(body, {}) for body in vary_bodies(kinds * (BODIES_PER_ROUND // 2))]
    before_s = relay.read_cpu_s()
    await send_requests(relay, requests, CLIENTS)
    # The last lines and the last report belong to these requests too.
    await asyncio.sleep(REPORT_PERIOD_S)
    return (relay.read_cpu_s() - before_s) / len(requests)


async def measure_chunk_s(streams: Streams, relay: MeasuredRelay) -> float:
    streams.period_s = CHUNK_PERIOD_S
    streams.delays = []
    async with open_session() as http:
        starts = (number * CHUNK_PERIOD_S / STREAMS for number in range(STREAMS))
        reading = asyncio.gather(*(streams.read(http, relay.settings.port, after_s) for after_s in starts))
        # The first events of a stream do not take the fast path.
        await until(lambda: len(streams.delays) > 15 * STREAMS)
        before_s = relay.read_cpu_s()
        streams.delays = []
        await asyncio.sleep(WINDOW_S)
        cost_s = (relay.read_cpu_s() - before_s) / len(streams.delays)
        streams.period_s = 0.0
        await reading
    return cost_s


async def compare_cpu(
    name: str, rank_url: str, measure: Callable[[MeasuredRelay], Awaitable[float]], rounds: int
) -> bool:
    ratios = []
    async with run_relay(rank_url) as present, run_relay(rank_url, is_earlier=True) as earlier:
        # The round 0 only warms both up.
        for number in range(rounds + 1):
            order = (present, earlier) if number % 2 else (earlier, present)
            cost_us = {relay: 1e6 * await measure(relay) for relay in order}
            if number:
                ratios.append(cost_us[present] / cost_us[earlier])
                print(f"{name}: {cost_us[present]:.0f} µs, with 0.5.0 {cost_us[earlier]:.0f} µs", flush=True)
        assert read_access_log(present.log_dir)
    return report_ratio(f"CPU time for {name} / with 0.5.0, median", statistics.median(ratios), MAX_CPU_RATIO)


async def compare_speed(rounds: int) -> bool:
    streams = Streams()
    async with run_rank(streams.answer) as url:
        meets_chunk = await compare_cpu("a chunk", url, partial(measure_chunk_s, streams), rounds)
    async with run_rank(answer_as_rank) as url:
        meets_request = await compare_cpu(f"a request of {BODY_BYTES // 1000} kB", url, measure_request_s, rounds)
    return meets_chunk and meets_request


async def compare_memory(addresses: int) -> bool:
    """Each address sends one request in each pass, through a gateway. Each request is a conversation of its own."""
    messages = [{"role": "user", "content": "Read a file, and explain it."}]
    body = json.dumps({"model": "demo", "messages": messages, "stream": True}).encode()
    used_mb = []
    async with run_rank(answer_as_rank) as url, run_relay(url) as relay:
        for number in range(1, REQUESTS_PER_ADDRESS + 1):
            began_at = time.monotonic()
            headers = ({"X-Forwarded-For": str(FIRST_ADDRESS + offset)} for offset in range(addresses))
            bodies = vary_bodies([body] * addresses)
            await send_requests(relay, zip(bodies, headers, strict=True), FLOOD_CLIENTS)
            used_mb.append(relay.worker.memory_info().rss / 1e6)
            rate = f"{addresses / (time.monotonic() - began_at):.0f} requests/s"
            print(f"resident memory after {number * addresses} requests: {used_mb[-1]:.1f} MB, {rate}", flush=True)
        assert len({entry["address"] for entry in read_access_log(relay.log_dir)}) == addresses
    name = f"memory after {REQUESTS_PER_ADDRESS * addresses} / after {addresses}"
    return report_ratio(name, used_mb[-1] / used_mb[0], MAX_GROWTH)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=records")
    parser.add_argument("--only", choices=("speed", "memory"))
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--addresses", type=int, default=ADDRESSES)
    args = parser.parse_args()
    results = []
    if args.only != "memory":
        results.append(asyncio.run(compare_speed(args.rounds)))
    if args.only != "speed":
        results.append(asyncio.run(compare_memory(args.addresses)))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

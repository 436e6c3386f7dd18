"""`make bench ONLY=records`: what a request with a key, its record and its tokens cost, beside an earlier relay.

This process plays the clients, the rank and the daemon. The two relays take turns, and the first one alternates.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ipaddress
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp
import psutil
from aiohttp import web

from bench.agent_bodies import build_body
from bench.bodies import PATH, report_ratio, vary_bodies
from bench.relay import Streams, build_relay_command, run_program
from tests.support.access_log import read_access_log
from tests.support.relay import accepts_connections, build_command, create_settings, create_state
from tests.support.releases import build_release
from tests.support.waiting import until
from yrnode.injected.middleware import marks
from yrnode.programs.router.relay_health import exchange_state
from yrnode.relay.protocol.client_key import NAMED_KEY_PREFIX, hash_key
from yrnode.relay.protocol.messages import RelaySettings

EARLIER_COMMIT = "e57ebd6b"
"""Release 0.6.0, whose relay is the baseline."""
ROUNDS = 7
MAX_CPU_RATIO = 1.1
STREAMS = 100
CHUNK_PERIOD_S = 0.04
WINDOW_S = 1.0
BODY_BYTES = 200_000
BODIES_PER_ROUND = 240
SMALL_REQUESTS_PER_ROUND = 1000
STREAMS_PER_ROUND = 120
REQUESTS_PER_TURN = 12
EVENTS_PER_STREAM = 30
NAMED_KEYS = 1000
CLIENTS = 4
FLOOD_CLIENTS = 16
ADDRESSES = 20_000
REQUESTS_PER_ADDRESS = 10
MAX_GROWTH = 1.1
REPORT_PERIOD_S = 0.5
KEY = "sk-of-the-benchmark"
MESSAGES = [{"role": "user", "content": "Read a file, and explain it."}]
_EVENT = b'data: {"id":"chatcmpl-1","choices":[{"index":0,"delta":{"content":"done"},"finish_reason":null}]}\n\n'
_RESPONSE = (
    b'{"id":"chatcmpl-1","choices":[{"index":0,"message":{"role":"assistant","content":"done"},'
    b'"finish_reason":"stop"}],"usage":{"prompt_tokens":120,"total_tokens":121,"completion_tokens":1}}'
)
FIRST_ADDRESS = ipaddress.ip_address("10.0.0.1")
Rank = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True)
class MeasuredRelay:
    settings: RelaySettings
    worker: psutil.Process
    log_dir: Path
    keys: Iterator[str]
    """The API keys with which its clients take turns."""

    def read_cpu_s(self) -> float:
        """Return the time of all its threads. Unlike `cpu_times`, this is not rounded to 10 ms."""
        files = Path(f"/proc/{self.worker.pid}/task").glob("*/schedstat")
        return sum(int(file.read_text().split()[0]) for file in files) / 1e9


Measure = Callable[[Sequence[MeasuredRelay]], Awaitable[list[float]]]


@dataclass(frozen=True)
class Baseline:
    """An earlier relay. Its clients have the key of the cluster file."""

    name: str
    python: Path
    source: Path


def find_baseline(checkout: Path | None) -> Baseline:
    if checkout:
        return Baseline(checkout.name, checkout / ".venv/bin/python", checkout)
    programs = build_release(EARLIER_COMMIT)
    return Baseline("0.6.0", programs / "python", programs.parent / "source")


def build_state(rank_url: str, log_dir: Path) -> dict[str, object]:
    """Return what the daemon sends with `router.kind: relay`, an API key and a gateway on this host."""
    keys = {"models": ["demo"], "keys": [KEY], "next_keys": [KEY], "generation": "1"}
    access = {"is_guarded": True, "groups": {"serve": keys}, "has_outdated_router": False, "health_path": "/health"}
    access |= {"further_paths": [], "node_secrets": [], "node_addresses": [], "gateways": ["127.0.0.1"]}
    access |= {"prefill_groups": {}, "test_sources": []}
    backend = {"url": rank_url, "group": "serve", "rank": "rank/serve/0", "capacity": 128, "max_load": 160}
    state = create_state(groups=["serve"], is_complete=True)
    state |= {"router_kind": "relay", "models": {"serve": ["demo"]}, "backends": [backend], "access": access}
    log = {"directory": str(log_dir), "max_bytes": 256 << 20}
    return state | {"versions": {"serve": {"revision": "1-a", "generation": 1}}, "access_log": log}


async def answer_as_rank(request: web.Request, events: int = 1) -> web.StreamResponse:
    """Discard the body, and respond as the middleware of the relay's release does."""
    async for _ in request.content.iter_any():
        pass
    is_metered = marks.USAGE_HEADER in request.headers
    if not events:
        headers = {marks.USAGE_HEADER: "120 64 1"} if is_metered else {}
        return web.Response(body=_RESPONSE, content_type="application/json", headers=headers)
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    await response.write(marks.format_mark(marks.BEGIN, b"serve"))
    for count in range(1, events + 1):
        usage = marks.format_mark(marks.USAGE, b"120 64 %d" % count) if is_metered and count in (1, events) else b""
        step = marks.format_mark(b"[3735928559,[[15163]]%s]" % (b",%d" % count if is_metered else b""))
        await response.write(usage + _EVENT + step)
        if count < events:
            await asyncio.sleep(0.001)
    await response.write_eof(marks.format_mark(marks.END) + marks.DONE + b"\n\n")
    return response


@contextlib.asynccontextmanager
async def run_rank(handler: Rank) -> AsyncIterator[str]:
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
async def run_relay(
    rank_url: str, earlier: Baseline | None = None, named_keys: int = 0
) -> AsyncIterator[MeasuredRelay]:
    """Run this checkout's relay, or the earlier one. Without `named_keys`, clients use `KEY`."""

    async def play_daemon() -> None:
        while True:
            await asyncio.sleep(REPORT_PERIOD_S)
            await exchange_state(settings.list_sockets()[0], state)

    keys = [f"{NAMED_KEY_PREFIX}{number:043}" for number in range(named_keys)]
    by_hash = {hash_key(key): {"name": f"team-{number}", "models": []} for number, key in enumerate(keys)}
    with tempfile.TemporaryDirectory() as directory:
        settings = create_settings("", directory, awaits_rules=True)
        state = build_state(rank_url, Path(directory))
        argv = build_relay_command(settings, earlier.python, earlier.source) if earlier else build_command(settings)
        with run_program(argv) as process:
            await until(partial(accepts_connections, settings.list_sockets()[0]))
            update = {"by_hash": by_hash, "digest": "1", "sent_at": 0.0}
            await exchange_state(settings.list_sockets()[0], state | {"named_keys": update})
            daemon = asyncio.create_task(play_daemon())
            try:
                yield MeasuredRelay(settings, process.children()[0], Path(directory), itertools.cycle(keys or [KEY]))
            finally:
                daemon.cancel()


def open_session() -> aiohttp.ClientSession:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"}
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=headers)


async def send_requests(
    http: aiohttp.ClientSession, relay: MeasuredRelay, requests: Iterable[tuple[bytes, dict[str, str]]], clients: int
) -> None:
    """`requests`: the body and the further headers of each."""
    remaining = zip(requests, relay.keys, strict=False)
    url = f"http://127.0.0.1:{relay.settings.port}{PATH}"

    async def run_client() -> None:
        for (body, headers), key in remaining:
            async with http.post(url, data=body, headers={**headers, "Authorization": f"Bearer {key}"}) as response:
                text = await response.read()
                assert text == _RESPONSE or text.endswith(b"[DONE]\n\n"), text

    await asyncio.gather(*(run_client() for _ in range(clients)))


def build_small_body(*, is_stream: bool) -> bytes:
    return json.dumps({"model": "demo", "messages": MESSAGES, "stream": is_stream}).encode()


async def measure_request_s(bodies: list[bytes], relays: Sequence[MeasuredRelay]) -> list[float]:
    """Return each relay's CPU time for a request. Their turns are short, as the host's speed changes every second."""
    before_s = [relay.read_cpu_s() for relay in relays]
    async with open_session() as http:
        for start in range(0, len(bodies), REQUESTS_PER_TURN):
            requests = [(body, {}) for body in vary_bodies(bodies[start : start + REQUESTS_PER_TURN])]
            for relay in relays:
                await send_requests(http, relay, requests, CLIENTS)
    # The last lines and the last report belong to these requests too.
    await asyncio.sleep(REPORT_PERIOD_S)
    return [(relay.read_cpu_s() - began_s) / len(bodies) for relay, began_s in zip(relays, before_s, strict=True)]


async def measure_chunk_s(streams: Streams, relays: Sequence[MeasuredRelay]) -> list[float]:
    """Return each relay's CPU time for a chunk. They have equal streams at the same time."""
    streams.period_s = CHUNK_PERIOD_S
    streams.delays = []
    async with open_session() as http:
        starts = (number * CHUNK_PERIOD_S / STREAMS for number in range(STREAMS))
        ports = itertools.cycle(relay.settings.port for relay in relays)
        reading = asyncio.gather(*(streams.read(http, next(ports), after_s) for after_s in starts))
        # The first events of a stream do not take the fast path.
        await until(lambda: len(streams.delays) > 15 * STREAMS)
        before_s = [relay.read_cpu_s() for relay in relays]
        streams.delays = []
        await asyncio.sleep(WINDOW_S)
        chunks = len(streams.delays) / len(relays)
        costs_s = [(relay.read_cpu_s() - began_s) / chunks for relay, began_s in zip(relays, before_s, strict=True)]
        streams.period_s = 0.0
        await reading
    return costs_s


async def compare_speed(baseline: Baseline, named_keys: int, rounds: int) -> bool:
    async def compare(name: str, rank: Rank, measure: Measure) -> bool:
        ratios = []
        async with (
            run_rank(rank) as url,
            run_relay(url, None, named_keys) as present,
            run_relay(url, baseline) as earlier,
        ):
            # The round 0 only warms both up.
            for number in range(rounds + 1):
                order = (present, earlier) if number % 2 else (earlier, present)
                cost_us = dict(zip(order, (1e6 * cost_s for cost_s in await measure(order)), strict=True))
                if number:
                    ratios.append(cost_us[present] / cost_us[earlier])
                    costs = f"{cost_us[present]:.0f} µs, with {baseline.name} {cost_us[earlier]:.0f} µs"
                    print(f"{name}: {costs}", flush=True)
            assert read_access_log(present.log_dir)
        title = f"CPU time for {name} / with {baseline.name}, median"
        return report_ratio(title, statistics.median(ratios), MAX_CPU_RATIO)

    large = [build_body(BODY_BYTES), build_body(BODY_BYTES, is_ascii=True)] * (BODIES_PER_ROUND // 2)
    kinds = {
        "a small request": (0, [build_small_body(is_stream=False)] * SMALL_REQUESTS_PER_ROUND),
        f"a request of {BODY_BYTES // 1000} kB": (1, large),
        f"a stream of {EVENTS_PER_STREAM} events": (
            EVENTS_PER_STREAM,
            [build_small_body(is_stream=True)] * STREAMS_PER_ROUND,
        ),
    }
    results = [
        await compare(name, partial(answer_as_rank, events=events), partial(measure_request_s, bodies))
        for name, (events, bodies) in kinds.items()
    ]
    streams = Streams()
    results.append(await compare("a chunk", streams.answer, partial(measure_chunk_s, streams)))
    return all(results)


async def compare_memory(addresses: int) -> bool:
    """Each address sends one request in each pass, through a gateway. Each request is a conversation of its own."""
    body = build_small_body(is_stream=True)
    used_mb = []
    async with run_rank(answer_as_rank) as url, run_relay(url) as relay, open_session() as http:
        for number in range(1, REQUESTS_PER_ADDRESS + 1):
            began_at = time.monotonic()
            headers = ({"X-Forwarded-For": str(FIRST_ADDRESS + offset)} for offset in range(addresses))
            bodies = vary_bodies([body] * addresses)
            await send_requests(http, relay, zip(bodies, headers, strict=True), FLOOD_CLIENTS)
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
    parser.add_argument("--baseline", type=Path, help="a checkout with its .venv (default: release 0.6.0)")
    keys = "how many named keys take turns; with 0, clients have the key of the cluster file, as at the baseline"
    parser.add_argument("--named-keys", type=int, default=NAMED_KEYS, help=keys)
    args = parser.parse_args()
    results = []
    if args.only != "memory":
        results.append(asyncio.run(compare_speed(find_baseline(args.baseline), args.named_keys, args.rounds)))
    if args.only != "speed":
        results.append(asyncio.run(compare_memory(args.addresses)))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

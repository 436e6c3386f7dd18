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
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

import aiohttp
from aiohttp import web

from bench.agent_bodies import build_body, vary_bodies
from bench.proxies import (
    KEY,
    NAMED_KEYS,
    PATH,
    REPORT_PERIOD_S,
    Baseline,
    MeasuredProxy,
    read_checkout,
    report_ratio,
    run_relay,
)
from tests.support.access_log import read_access_log
from tests.support.releases import VERSION_0_7_0, build_release
from tests.support.waiting import until
from yrnode.injected.middleware import marks

ROUNDS = 9
MAX_CPU_RATIO = 1.05
STREAMS = 100
CHUNK_PERIOD_S = 0.04
WINDOW_S = 3.0
BODY_BYTES = 200_000
BODIES_PER_ROUND = 240
SMALL_REQUESTS_PER_ROUND = 1000
STREAMS_PER_ROUND = 120
REQUESTS_PER_TURN = 12
EVENTS_PER_STREAM = 30
CLIENTS = 4
FLOOD_CLIENTS = 16
ADDRESSES = 20_000
REQUESTS_PER_ADDRESS = 10
MAX_GROWTH = 1.1
PROMPT = "word " * 800
_CHUNK = (
    b'data: {"id":"chatcmpl-8c1f0a2b","object":"chat.completion.chunk","created":1790000000,"model":"demo","choices":'
    b'[{"index":0,"delta":{"content":"@%f@"},"logprobs":null,"finish_reason":null,"token_ids":null}]}\n\n'
)
MESSAGES = [{"role": "user", "content": "Read a file, and explain it."}]
_EVENT = b'data: {"id":"chatcmpl-1","choices":[{"index":0,"delta":{"content":"done"},"finish_reason":null}]}\n\n'
_RESPONSE = (
    b'{"id":"chatcmpl-1","choices":[{"index":0,"message":{"role":"assistant","content":"done"},'
    b'"finish_reason":"stop"}],"usage":{"prompt_tokens":120,"total_tokens":121,"completion_tokens":1}}'
)
FIRST_ADDRESS = ipaddress.ip_address("10.0.0.1")
Rank = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Streams:
    def __init__(self) -> None:
        self.period_s = 0.0
        """0 ends them."""
        self.delays: list[float] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        body = json.loads(await request.read() or "{}")
        is_marked = marks.has_ticket(body)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(is_marked * marks.format_mark(marks.BEGIN, b"serve"))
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


Measure = Callable[[Sequence[MeasuredProxy]], Awaitable[list[float]]]


def find_baseline(checkout: Path | None) -> Baseline:
    if checkout:
        return read_checkout(checkout)
    programs = build_release(VERSION_0_7_0)
    return Baseline("0.7.0", programs / "python", programs.parent / "source")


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


def open_session() -> aiohttp.ClientSession:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"}
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=headers)


async def send_requests(
    http: aiohttp.ClientSession, relay: MeasuredProxy, requests: Iterable[tuple[bytes, dict[str, str]]], clients: int
) -> None:
    """`requests`: the body and the further headers of each."""
    remaining = zip(requests, relay.keys, strict=False)
    url = f"http://127.0.0.1:{relay.port}{PATH}"

    async def run_client() -> None:
        for (body, headers), key in remaining:
            async with http.post(url, data=body, headers={**headers, "Authorization": f"Bearer {key}"}) as response:
                text = await response.read()
                assert text == _RESPONSE or text.endswith(b"[DONE]\n\n"), text

    await asyncio.gather(*(run_client() for _ in range(clients)))


def build_small_body(*, is_stream: bool) -> bytes:
    return json.dumps({"model": "demo", "messages": MESSAGES, "stream": is_stream}).encode()


async def measure_request_s(bodies: list[bytes], relays: Sequence[MeasuredProxy]) -> list[float]:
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


async def measure_chunk_s(streams: Streams, relays: Sequence[MeasuredProxy]) -> list[float]:
    """Return each relay's CPU time for a chunk. They have equal streams at the same time."""
    streams.period_s = CHUNK_PERIOD_S
    streams.delays = []
    async with open_session() as http:
        starts = (number * CHUNK_PERIOD_S / STREAMS for number in range(STREAMS))
        ports = itertools.cycle(relay.port for relay in relays)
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
            run_relay(url, baseline, named_keys) as earlier,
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
    async with run_rank(answer_as_rank) as url, run_relay(url, named_keys=0) as relay, open_session() as http:
        for number in range(1, REQUESTS_PER_ADDRESS + 1):
            began_at = time.monotonic()
            headers = ({"X-Forwarded-For": str(FIRST_ADDRESS + offset)} for offset in range(addresses))
            bodies = vary_bodies([body] * addresses)
            await send_requests(http, relay, zip(bodies, headers, strict=True), FLOOD_CLIENTS)
            used_mb.append(relay.read_worker_mb())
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
    parser.add_argument("--baseline", type=Path, help="a checkout with its .venv (default: release 0.7.0)")
    keys = "how many named keys take turns; with 0, clients have the key of the cluster file"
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

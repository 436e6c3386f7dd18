"""`make bench ONLY=fairness`: what a flood of one client costs another, and what the fair queue costs the ranks.

The relay is the real program, on the real clock. One process plays both clients, and ranks that start their requests
in the order of arrival, as vLLM does.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import random
import resource
import sys
import time
from dataclasses import dataclass

import aiohttp
from aiohttp import web

from bench.routing import find_percentile
from tests.support.relay import relay_before
from yrnode.programs.vllm.spec.capacity import add_own_queue

RANKS = 4
FLOOD_FACTOR = 20
RESPONSE_S = 0.5
"""The mean of an exponential distribution."""
WARM_UP_S = 3.0
INTERVAL_S = 0.25
"""Between two requests of the other client."""
MAX_TTFT_RESPONSES = 2.0
MIN_THROUGHPUT_RATIO = 0.97
FLOOD_ADDRESS = "127.0.0.2"
OTHER_ADDRESS = "127.0.0.3"
_EVENT = b'data: {"choices":[{"index":0,"text":"a"}]}\n\n'


@dataclass(frozen=True)
class FloodResult:
    ttfts_s: list[float]
    """Of the other client."""
    utilization: float
    """The share of the ranks' places in use. Tokens per second are proportional to it."""


class FirstComeRanks:
    def __init__(self, capacity: int) -> None:
        self.places = {f"rank{number}": asyncio.Semaphore(capacity) for number in range(RANKS)}
        self._capacity = capacity
        self._random = random.Random(0)
        self._runs: list[tuple[float, float]] = []

    async def respond(self, request: web.Request) -> web.StreamResponse:
        await request.read()
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        async with self.places[request.path.split("/")[1]]:
            duration_s = self._random.expovariate(1 / RESPONSE_S)
            began_at = time.monotonic()
            self._runs.append((began_at, began_at + duration_s))
            await response.write(_EVENT)
            await asyncio.sleep(duration_s)
        await response.write(b"data: [DONE]\n\n")
        return response

    def measure_utilization(self, since: float, until: float) -> float:
        busy_s = sum(max(0.0, min(end, until) - max(begin, since)) for begin, end in self._runs)
        return busy_s / (RANKS * self._capacity * (until - since))


def open_session(address: str) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, local_addr=(address, 0)))


async def measure_ttft(http: aiohttp.ClientSession, url: str) -> float:
    """Read a whole stream, and return the seconds until its first event."""
    sent_at = time.monotonic()
    async with http.post(f"{url}/v1/completions", json={"prompt": str(sent_at), "stream": True}) as response:
        times = [time.monotonic() async for line in response.content if line.strip() == _EVENT.strip()]
    if not times:
        raise RuntimeError(f"a request with status {response.status} got no token")
    return times[0] - sent_at


async def send_without_pause(http: aiohttp.ClientSession, url: str) -> None:
    while True:
        await measure_ttft(http, url)


async def measure_flood(capacity: int, processes: int, seconds: float, *, has_queue: bool) -> FloodResult:
    ranks = FirstComeRanks(capacity)
    async with (
        relay_before(ranks.respond, router_url="", processes=processes) as relay,
        open_session(FLOOD_ADDRESS) as flooding,
        open_session(OTHER_ADDRESS) as other,
    ):
        limits = {"capacity": capacity} | ({"max_load": add_own_queue(capacity)} if has_queue else {})
        backends = [{"url": f"{relay.upstream_url}/{name}", "group": name, **limits} for name in ranks.places]
        models = {name: ["demo"] for name in ranks.places}
        await relay.publish(groups=list(models), is_complete=True, models=models, backends=backends)
        senders = (send_without_pause(flooding, relay.url) for _ in range(FLOOD_FACTOR * RANKS * capacity))
        flood = asyncio.gather(*senders)
        await asyncio.sleep(WARM_UP_S)
        began_at = time.monotonic()
        requests = []
        while time.monotonic() < began_at + seconds:
            requests.append(asyncio.create_task(measure_ttft(other, relay.url)))
            await asyncio.sleep(INTERVAL_S)
        result = FloodResult(await asyncio.gather(*requests), ranks.measure_utilization(began_at, began_at + seconds))
        flood.cancel()
        # A request of the flood that has failed raises its error here.
        with contextlib.suppress(asyncio.CancelledError):
            await flood
        return result


def report_capacity(capacity: int, seconds: float) -> bool:
    """Print its table, and return whether the queue reaches both targets."""
    print(f"\n{RANKS} ranks with max-num-seqs {capacity}, and a flood of {FLOOD_FACTOR * RANKS * capacity} requests")
    print("| fair queue | processes | TTFT in responses, median | 95 % | places in use | throughput | targets |")
    print("|---" * 7 + "|")
    without = asyncio.run(measure_flood(capacity, 1, seconds, has_queue=False))
    print(f"| off | 1 | {_format_figures(without)} | 1 | |", flush=True)
    are_met = []
    for processes in (1, 4):
        result = asyncio.run(measure_flood(capacity, processes, seconds, has_queue=True))
        ratio = result.utilization / without.utilization
        is_prompt = find_percentile(result.ttfts_s, 95) <= MAX_TTFT_RESPONSES * RESPONSE_S
        are_met.append(is_prompt and ratio >= MIN_THROUGHPUT_RATIO)
        verdict = "met" if are_met[-1] else "MISSED"
        print(f"| on | {processes} | {_format_figures(result)} | {ratio:.3f} | {verdict} |", flush=True)
    return all(are_met)


def _format_figures(result: FloodResult) -> str:
    median, p95 = (find_percentile(result.ttfts_s, percent) / RESPONSE_S for percent in (50, 95))
    return f"{median:.2f} | {p95:.2f} | {100 * result.utilization:.1f} %"


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=fairness")
    parser.add_argument("--capacities", type=int, nargs="+", default=[2, 16], help="the max-num-seqs of each table")
    parser.add_argument("--seconds", type=float, default=20, help="of each row")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # Each row ends by cutting off its flood, and the simulated ranks would log every request of it.
    logging.getLogger("aiohttp.server").disabled = True
    are_met = [report_capacity(capacity, options.seconds) for capacity in options.capacities]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())

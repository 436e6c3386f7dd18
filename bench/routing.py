"""`make bench ONLY=routing`: TTFT behind the relay, the relay of 0.4.0 and the policies of vllm-router.

The routers are the real programs. The agents and ranks are those of `routing_model.py`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import multiprocessing
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import chain

import aiohttp
from aiohttp import web

from bench.affinity import is_healthy
from bench.proxies import build_earlier_command, run_program
from bench.routing_model import AgentTurn, RoutingScenario, simulate_agents
from tests.support.ports import allocate_ports
from tests.support.relay import RunningRelay, accepts_connections, build_command, create_settings, open_client
from tests.support.waiting import until
from yrnode.programs.vllm.spec.capacity import add_own_queue

EARLIER_COMMIT = "b66a8e4d"
"""Release 0.4.0, whose relay is the baseline."""
RELAY = "relay"
EARLIER = "relay of 0.4.0"
POLICIES = ("cache_aware", "consistent_hash", "sticky_least_loaded", "power_of_two", "round_robin", "random")
"""`kv_aware` is left out, because it needs the ranks' KV events."""
SHAPES = ((4, 2), (8, 8))
"""The number of ranks, and their `max-num-seqs`."""
SHORT_TOKENS = 2000
PROMPTS = {SHORT_TOKENS: 200, 60_000: 1000}
"""By the tokens of the first prompt, those that each turn adds."""
PROCESSES = 4
MAX_SHORT_RATIO = 0.5
MAX_LAG = 1.5
"""A policy that is this many times slower than the best one gets no further rounds."""
SHRUNK_TOKENS = 200
"""Only the relay reads the size of a body. To save time, the others get prompts scaled to this first length."""
CHAT = "/v1/chat/completions"
_TOKEN = b"abc "
_BODY = b'{"model":"demo","messages":[{"role":"user","content":"%s %s"}%s]}'
_LATER_MESSAGES = b',{"role":"assistant","content":"yes"},{"role":"user","content":"%s"}'
Rounds = list[list[float]]
"""The TTFTs of each round."""


class HttpCarrier:
    """Plays the clients and the ranks. Only one request is on its way at a time, which identifies it."""

    def __init__(self, http: aiohttp.ClientSession, prompt_scale: float) -> None:
        self.http = http
        self._prompt_scale = prompt_scale
        self._token_ids = range(0)
        self.router_url = ""
        self._arrivals: asyncio.Queue[tuple[int, asyncio.Event]] = asyncio.Queue()
        self._open: dict[AgentTurn, tuple[asyncio.Task[None], asyncio.Event]] = {}

    @contextlib.asynccontextmanager
    async def serve_rank(self, number: int) -> AsyncIterator[str]:
        runner = web.ServerRunner(web.Server(partial(self._respond, number), access_log=None), shutdown_timeout=1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def begin(self, turn: AgentTurn) -> int:
        request = asyncio.create_task(self._send(turn))
        rank, may_respond = await asyncio.wait_for(self._arrivals.get(), 30)
        self._open[turn] = request, may_respond
        return rank

    async def finish(self, turn: AgentTurn) -> None:
        request, may_respond = self._open.pop(turn)
        may_respond.set()
        await request

    async def _send(self, turn: AgentTurn) -> None:
        tokens = int(turn.tokens * self._prompt_scale)
        first_id = int(turn.conversation[:6], 16)
        self._token_ids = range(first_id, first_id + tokens)
        first_tokens = int(turn.first_tokens * self._prompt_scale)
        later = _LATER_MESSAGES % (_TOKEN * (tokens - first_tokens)) if tokens > first_tokens else b""
        body = _BODY % (turn.conversation.encode(), _TOKEN * first_tokens, later)
        # Two policies of vllm-router need this header to recognize a conversation. The relay ignores it.
        headers = {"Content-Type": "application/json", "X-Session-ID": turn.conversation}
        async with self.http.post(self.router_url + CHAT, data=body, headers=headers) as response:
            response.raise_for_status()
            await response.read()

    async def _respond(self, rank: int, request: web.BaseRequest) -> web.Response:
        await request.release()
        if request.path == f"{CHAT}/render":
            # Without these, the policy cache_aware finds no common prefix.
            return web.json_response({"token_ids": list(self._token_ids)})
        if request.path == CHAT:
            may_respond = asyncio.Event()
            self._arrivals.put_nowait((rank, may_respond))
            await may_respond.wait()
        return web.json_response({"choices": [], "data": []})


@contextlib.asynccontextmanager
async def run_relay(name: str, urls: Sequence[str], capacity: int, http: aiohttp.ClientSession) -> AsyncIterator[str]:
    with tempfile.TemporaryDirectory() as directory:
        settings = create_settings("", directory, processes=PROCESSES)
        argv = build_command(settings) if name == RELAY else build_earlier_command(settings, EARLIER_COMMIT)
        with run_program(argv) as process:
            await until(lambda: all(map(accepts_connections, settings.list_sockets())))
            relay = RunningRelay(settings, process, http)
            limits = {"capacity": capacity, "max_load": add_own_queue(capacity)}
            backends = [{"url": url, "group": "serve", **limits} for url in urls]
            await relay.publish(groups=["serve"], is_complete=True, models={"serve": ["demo"]}, backends=backends)
            yield relay.url


@contextlib.asynccontextmanager
async def run_vllm_router(program: str, policy: str, urls: Sequence[str]) -> AsyncIterator[str]:
    port = allocate_ports(2)
    flags = ["--host=127.0.0.1", f"--port={port}", f"--prometheus-port={port + 1}", f"--policy={policy}"]
    with run_program([program, *flags, "--log-level=error", "--worker-urls", *urls]):
        yield f"http://127.0.0.1:{port}"


async def measure_round(options: argparse.Namespace, scenario: RoutingScenario, name: str, seed: int) -> list[float]:
    async with open_client() as http, contextlib.AsyncExitStack() as stack:
        carrier = HttpCarrier(http, 1.0 if name == RELAY else SHRUNK_TOKENS / scenario.first_tokens)
        urls = [await stack.enter_async_context(carrier.serve_rank(number)) for number in range(scenario.ranks)]
        if name in POLICIES:
            router = run_vllm_router(options.vllm_router, name, urls)
        else:
            router = run_relay(name, urls, scenario.capacity, http)
        carrier.router_url = await stack.enter_async_context(router)
        await until(partial(is_healthy, http, carrier.router_url))
        return await simulate_agents(scenario, carrier, seed, options.turns)


def find_percentile(samples: Sequence[float], percent: int) -> float:
    """By nearest rank."""
    return sorted(samples)[math.ceil(percent * len(samples) / 100) - 1]


def compute_p95(rounds: Rounds) -> float:
    return find_percentile(list(chain(*rounds)), 95)


def measure_scenario(options: argparse.Namespace, scenario: RoutingScenario) -> dict[str, Rounds]:
    results: dict[str, Rounds] = {}
    policies = list(POLICIES)
    for seed in range(options.rounds):
        for name in (RELAY, EARLIER, *policies):
            results.setdefault(name, []).append(asyncio.run(measure_round(options, scenario, name, seed)))
        best = min(compute_p95(results[name]) for name in policies)
        policies = [name for name in policies if compute_p95(results[name]) <= MAX_LAG * best]
    return results


def report_scenario(scenario: RoutingScenario, results: dict[str, Rounds]) -> bool:
    """Print its table, and return whether the relay reaches both targets."""
    print(f"\n{scenario.ranks} ranks with max-num-seqs {scenario.capacity}, {scenario.first_tokens} tokens at first")
    print("| through | turns | TTFT, mean s | 95 % | 95 % of each round | 99 % |\n" + "|---" * 6 + "|")
    for name, rounds in results.items():
        ttfts = list(chain(*rounds))
        overall = f"{len(ttfts)} | {statistics.mean(ttfts):.2f} | {compute_p95(rounds):.2f}"
        by_round = ", ".join(f"{compute_p95([each]):.1f}" for each in rounds)
        print(f"| {name} | {overall} | {by_round} | {find_percentile(ttfts, 99):.1f} |")
    best_policy = min(POLICIES, key=lambda name: compute_p95(results[name]))
    limits = {EARLIER: MAX_SHORT_RATIO if scenario.first_tokens == SHORT_TOKENS else 1.0, best_policy: 1.0}
    ratios = {name: compute_p95(results[RELAY]) / compute_p95(results[name]) for name in limits}
    for name, limit in limits.items():
        verdict = "met" if ratios[name] <= limit else "MISSED"
        print(f"relay / {name}: {ratios[name]:.3f}, at most {limit}: {verdict}", flush=True)
    return all(ratios[name] <= limit for name, limit in limits.items())


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=routing")
    parser.add_argument("vllm_router")
    parser.add_argument("--rounds", type=int, default=4, help="each has another seed")
    parser.add_argument("--turns", type=int, default=1000, help="in each round")
    parser.add_argument("--prefill-rate", type=float, default=6000, help="a rank's prompt tokens in a second")
    options = parser.parse_args()
    scenarios = [
        RoutingScenario(*shape, *prompt, options.prefill_rate) for prompt in PROMPTS.items() for shape in SHAPES
    ]
    # Forked processes would all choose the same ports.
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
        results = pool.map(partial(measure_scenario, options), scenarios)
        are_met = list(map(report_scenario, scenarios, results))
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())

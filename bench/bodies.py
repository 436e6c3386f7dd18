"""`make bench ONLY=bodies`: whether the relay's memory grows with many large requests over TLS."""

from __future__ import annotations

import asyncio
import random
import statistics
import sys

from bench.agent_bodies import build_body, vary_bodies
from bench.bare_http import connect_clients, run_mock_rank, send_bodies
from bench.proxies import report_ratio, run_relay

SIZES = range(200_000, 2_000_001, 50_000)
CLIENTS = 4
EARLY_REQUESTS = 2_000
ALL_REQUESTS = 20_000
MAX_GROWTH = 1.1
REQUESTS_PER_SAMPLE = 100
SAMPLES_PER_FIGURE = 5
"""A single sample of the memory depends on the sizes of the last few bodies."""


async def compare_memory() -> bool:
    """Send bodies of mixed sizes, which fragment a heap more than equal ones. Smaller ones are more frequent."""
    kinds = [build_body(size, is_ascii=number % 2 == 1) for number, size in enumerate(SIZES)]
    bodies = random.Random(1).choices(kinds, weights=[size**-2 for size in SIZES], k=ALL_REQUESTS)
    print(f"mean size of a request: {sum(map(len, bodies)) / len(bodies) / 1000:.0f} kB")
    samples = []
    used_mb = []
    async with (
        run_mock_rank() as rank,
        run_relay(rank.url, has_tls=True) as relay,
        connect_clients(relay, CLIENTS) as clients,
    ):
        for sent in range(0, ALL_REQUESTS, REQUESTS_PER_SAMPLE):
            await send_bodies(clients, vary_bodies(bodies[sent : sent + REQUESTS_PER_SAMPLE]))
            samples.append(relay.read_worker_mb())
            if (count := sent + REQUESTS_PER_SAMPLE) % EARLY_REQUESTS == 0:
                used_mb.append(statistics.mean(samples[-SAMPLES_PER_FIGURE:]))
                print(f"resident memory after {count} requests: {used_mb[-1]:.1f} MB", flush=True)
    return report_ratio(f"memory after {ALL_REQUESTS} / after {EARLY_REQUESTS}", used_mb[-1] / used_mb[0], MAX_GROWTH)


if __name__ == "__main__":
    sys.exit(0 if asyncio.run(compare_memory()) else 1)

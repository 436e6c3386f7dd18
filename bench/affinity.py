"""`make bench ONLY=affinity`: the share of prompt tokens that two replicas of a real vLLM take from their caches.

Conversations of one shape go to a single replica, through `router.kind: relay`, and through vllm-router with its
default policy. Each run has new texts, so it finds nothing of an earlier one in the caches.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
from collections.abc import Sequence
from functools import partial

import aiohttp

from bench.proxies import run_program
from tests.support import vllm
from tests.support.ports import allocate_ports
from tests.support.relay import open_client
from tests.support.relayed_node import relayed
from tests.support.waiting import until

GROUPS = ("blue", "green")
CONVERSATIONS = 24
AT_ONCE = 8
TURNS = 10
TEXT_LENGTH = 130
"""The characters of each message. With the tiny model, a turn then fills about one block of 128 tokens."""
MIN_RATIO = 0.9
ARGS = {
    **vllm.ARGS,
    "dtype": "float32",
    "served-model-name": "tiny",
    "max-model-len": 2048,
    "max-num-batched-tokens": 2048,
    "max-num-seqs": AT_ONCE,
    "enable-prefix-caching": True,
    "enable-prompt-tokens-details": True,
}


def create_message(role: str, generator: random.Random) -> dict[str, str]:
    return {"role": role, "content": generator.randbytes(TEXT_LENGTH // 2).hex()}


async def measure_tokens(http: aiohttp.ClientSession, url: str, seed: str) -> tuple[int, int]:
    """Return the prompt tokens of all turns, and how many of them vLLM has reported as cached."""
    system = create_message("system", random.Random(seed))
    slots = asyncio.Semaphore(AT_ONCE)
    usages = []

    async def converse(generator: random.Random) -> None:
        messages = [system]
        async with slots:
            for _ in range(TURNS):
                messages.append(create_message("user", generator))
                body = {"model": "tiny", "messages": messages, "max_tokens": 4, "temperature": 0}
                async with http.post(f"{url}/v1/chat/completions", json=body) as response:
                    assert response.status == 200, await response.text()
                    answer = await response.json()
                usages.append(answer["usage"])
                messages.append({"role": "assistant", "content": answer["choices"][0]["message"]["content"] or ""})
                # Without pauses, the turns would keep an order in which round robin has affinity too.
                await asyncio.sleep(generator.uniform(0, 0.2))

    await asyncio.gather(*(converse(random.Random(f"{seed} {number}")) for number in range(CONVERSATIONS)))
    cached = sum((usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0) for usage in usages)
    return sum(usage["prompt_tokens"] for usage in usages), cached


async def is_healthy(http: aiohttp.ClientSession, url: str) -> bool:
    with contextlib.suppress(aiohttp.ClientError):
        async with http.get(f"{url}/health") as response:
            return response.ok
    return False


async def compare_entries(relay_url: str, rank_urls: Sequence[str], vllm_router: str) -> bool:
    """Print the table, and return whether the relay reaches its target."""
    port = allocate_ports(2)
    flags = ["--host=127.0.0.1", f"--port={port}", f"--prometheus-port={port + 1}", "--worker-urls", *rank_urls]
    urls = {"one replica": rank_urls[0], "relay": relay_url, "vllm-router": f"http://127.0.0.1:{port}"}
    shares = {}
    print("| through | prompt tokens | from the cache |\n|---|---|---|")
    with run_program([vllm_router, *flags]):
        async with open_client() as http:
            for name, url in urls.items():
                await until(partial(is_healthy, http, url))
                tokens, cached = await measure_tokens(http, url, seed=name)
                shares[name] = cached / tokens
                print(f"| {name} | {tokens} | {shares[name]:.1%} |", flush=True)
    assert shares["one replica"], "vLLM reports no cached tokens"
    for name in ("relay", "vllm-router"):
        print(f"{name}: {shares[name] / shares['one replica']:.2f} of one replica's share")
    return shares["relay"] >= MIN_RATIO * shares["one replica"]


def main(vllm_router: str) -> int:
    env = vllm.lab_env()
    group = {"model": f"{env['MODELS']}/tiny-dense", "args": ARGS, "env": vllm.select_rank_env(env)}
    with relayed(dict.fromkeys(GROUPS, group), {"kind": "relay"}, {"vllm": f"{vllm.LAB}/venv/bin/vllm"}) as node:
        node.wait_for_state()
        is_met = asyncio.run(compare_entries(node.url, [node.get_rank_url(name) for name in GROUPS], vllm_router))
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))

"""`make bench ONLY=model`: the TTFT of a real model with a hit in the external cache, with a miss, and without it.

The cluster of `make demo-model` gets a third replica that has no connector. Each round sends a new prompt to it, to
one of the others, which computes and saves the prompt, and to the last one, which loads it.
"""

from __future__ import annotations

import copy
import statistics
import sys
from functools import partial
from pathlib import Path
from typing import Any

from bench.about import describe_environment
from tests.support.chat_model import ModelCluster, add_plugin, model_cluster
from tests.support.ports import allocate_ports
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.demo.client import ChatResponse, request_chat
from yrnode.demo.model_showcase import MIN_HIT_SHARE, RESPONSE_TOKENS, create_inventory_prompt

ROUNDS = 15
MAX_HIT_RATIO = 0.25
KINDS = ("without the cache", "miss", "hit")
TIMER = """
import time

def register():
    from yrnode_cpu_store import CpuStoreConnector

    def add_timer(call):
        def call_and_record(*args):
            began = time.perf_counter()
            result = call(*args)
            with open(FILE, "a") as file:
                print(time.perf_counter() - began, file=file)
            return result
        return call_and_record

    for name in ("get_num_new_matched_tokens", "wait_for_save"):
        setattr(CpuStoreConnector, name, add_timer(getattr(CpuStoreConnector, name)))
"""
"""A plug-in that times the lookups and the saves. Two engines differ by more than these take."""
TIMES_FILE = "times"


def add_plain_replica(data: Any, directory: Path) -> None:
    add_plugin(directory, "store_timer", f"FILE = {str(directory / TIMES_FILE)!r}{TIMER}")
    plain = copy.deepcopy(data["groups"]["blue"])
    # Like a rank without a cache, it does not import the connector.
    del plain["env"]["PYTHONPATH"]
    del plain["args"][KV_TRANSFER_KEY]
    data["groups"]["plain"] = {**plain, "devices": {"n0": [2]}, "port": allocate_ports(1)}
    # These checks send long prompts, which would take the cores from a measured one.
    data["checks"] = {f"rank.{name}": {"mode": "off"} for name in ("answers", "cache", "speed")}


def measure_round(cluster: ModelCluster, number: int) -> tuple[list[ChatResponse], float]:
    """Return a response of each kind, and the time of the lookup and the saves of the miss."""
    blue, green, plain = cluster.rank_urls.values()
    first, second = (blue, green) if number % 2 else (green, blue)
    request = partial(request_chat, prompt=create_inventory_prompt(number), max_tokens=RESPONSE_TOKENS)
    times = cluster.dir / TIMES_FILE
    without = request(plain)
    times.write_text("")
    miss = request(first)
    store_s = sum(map(float, times.read_text().split()))
    hit = request(second)
    responses = [without, miss, hit]
    assert without.text == miss.text == hit.text, responses
    assert without.cached_tokens == miss.cached_tokens == 0, responses
    assert hit.cached_tokens >= MIN_HIT_SHARE * hit.prompt_tokens, responses
    return responses, store_s


def main() -> int:
    print(describe_environment())
    with model_cluster(add_plain_replica) as cluster:
        # The first long prompt of a rank is slower.
        _, _, *results = (measure_round(cluster, number) for number in range(ROUNDS + 2))
    rounds, store_times = zip(*results, strict=True)
    hits = [hit for *_, hit in rounds]
    tokens = statistics.median(hit.prompt_tokens for hit in hits)
    print(f"{ROUNDS} prompts of {tokens} tokens, of which {statistics.median(hit.cached_tokens for hit in hits)} hit")
    medians = []
    for kind, responses in zip(KINDS, zip(*rounds, strict=True), strict=True):
        times = [response.first_token_s for response in responses]
        medians.append(statistics.median(times))
        spread = f"{min(times):.3f} to {max(times):.3f}"
        print(f"{kind:18} TTFT {medians[-1]:.3f} s ({spread}), ratio {medians[-1] / medians[0]:.3f}")
    print(f"the lookup and the saves of a miss take {statistics.median(store_times):.3f} s")
    return 0 if medians[-1] <= MAX_HIT_RATIO * medians[0] else 1


if __name__ == "__main__":
    sys.exit(main())

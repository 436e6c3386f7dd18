"""Seeded faults of the transfers, while clients use prefill and decode of a hybrid model through the relay."""

import asyncio
import random
import time
from collections import Counter

import pytest

from tests.ascend.real_stages import FAILED_TRANSFER, HYBRID, injected, running_stages
from tests.ascend.seeded_faults import DURATION_S, SEED
from tests.support.relay import open_client
from tests.support.stage_faults import Load, StageFaults
from tests.support.text_client import TextClient
from tests.support.waiting import until

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.heavy,
    pytest.mark.releases("0.23.0.post1", "0.26.0rc1", "0.35.0rc1"),
    pytest.mark.timeout(1200 + DURATION_S),
]
TOKENS = 140
"""More than a block, so that each running request needs further ones."""
LOAD = Load(clients=10, stream_s=3, expect_text=lambda _: "a" * TOKENS, tokens=TOKENS)
SMALL_DECODE = {"num-gpu-blocks-override": 36, "max-model-len": 1024}
"""It cannot hold the requests of all clients.

A long run may meet a deadlock of the recompute scheduler in 0.23: transferred prompts fill the cache, and the first
one needs a further block. vLLM's statistics then show a full cache without a running request.
"""
SLOW_TRANSFER = r"KV cache transfer for request \S+ took \d{3,}\."
PREEMPTION = "Recompute triggered"
EFFECTS = {"bad": FAILED_TRANSFER, "sleep 0.4": SLOW_TRANSFER}
"""What the connector logs for each content of a fault file."""
FAULTS = [(name, content) for name in ("transfer", "transfer.0.0", "transfer.0.1") for content in EFFECTS]


def plan_faults(source):
    """Yield each fault once, and then further ones until the time is over."""
    end = time.monotonic() + DURATION_S
    yield from source.sample(FAULTS, len(FAULTS))
    while time.monotonic() < end:
        yield source.choice(FAULTS)


async def wait_for_log_lines(stages, pattern, count):
    await until(lambda: asyncio.to_thread(lambda: stages.count_log_lines(pattern) >= count), report=lambda: pattern)


async def count_prefix_hits(stages):
    return {
        group: await stages.connect(group).read_metric("prefix_cache_hits_total") for group in ("prefill", "decode")
    }


async def inject_faults(stages, directory, injections):
    """Each fault lasts for a seeded time, and then until it has hit a transfer. The clients cause the rest."""
    source = random.Random(SEED)
    earlier_hits = await count_prefix_hits(stages)

    async def have_shared_prefixes():
        return all(hits > earlier_hits[group] for group, hits in (await count_prefix_hits(stages)).items())

    for name, content in plan_faults(source):
        await asyncio.sleep(source.uniform(1, 4))
        before = stages.count_log_lines(EFFECTS[content])
        with injected(directory / name, content):
            await asyncio.sleep(source.uniform(0.1, 3))
            await wait_for_log_lines(stages, EFFECTS[content], before + 1)
        injections[f"{name}: {content}"] += 1
    await wait_for_log_lines(stages, PREEMPTION, 1)
    await until(have_shared_prefixes, 180)


async def test_seeded_faults_of_transfers_cause_no_wrong_and_no_lost_response(lab, tmp_path):
    (tmp_path / "prompt").write_text("raise")
    with running_stages(lab, tmp_path, HYBRID, model="hybrid", workers=2, decode=SMALL_DECODE) as node:
        async with open_client() as http:
            stages = StageFaults(node, TextClient(http, node.url), LOAD)
            injections = Counter()
            results = await stages.send_streams_during(inject_faults(stages, tmp_path, injections))
            events = {each: stages.count_log_lines(each) for each in (*EFFECTS.values(), PREEMPTION)}
            events |= await count_prefix_hits(stages)
            print(f"seed {SEED}: {dict(results)}", dict(injections), events, node.read_counts(), sep="\n")
            assert set(results) == {"right", "cancelled"}
            await stages.assert_recovery()

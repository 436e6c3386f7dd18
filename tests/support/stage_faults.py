"""Streams through prefill and decode, with seeded cancels and kills.

The evidence about blocks does not come from yrnode's middleware. Held blocks are read from the scheduler's metric.
An early release is logged by the stand-in for Mooncake, at the end of each copy.
"""

import asyncio
import math
import os
import random
import re
import signal
import string
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tests.support import vllm
from tests.support.cluster_file import RARE_TESTS, ClusterFile
from tests.support.streams import TEXT
from tests.support.text_client import APIS, TextClient, build_body
from tests.support.waiting import until

SEED = int(os.environ.get("YRNODE_TEST_FAULTS_SEED", "1"))
TOKENS = 16
CANCELLED_SHARE = 0.4
EARLIEST_CANCEL_S = 0.02
RELEASE_DEADLINE_S = 30
"""Far below the connector's timeout of 480 s."""
API_SERVER, ENGINE = "", "EngineCor"
CHECKS = RARE_TESTS
"""With these, no canary meets an injected fault or counts among the held blocks."""
EARLY_RELEASE = "were freed during their transfer"
EXPIRY = "Force freed expired request"


@dataclass(frozen=True)
class Load:
    clients: int
    stream_s: float
    """About how long a stream takes, and so the latest time of a cancel."""
    expect_text: Callable[[int], str]
    """Returns the response to a prompt that has counted up to this number."""
    tokens: int = TOKENS


@dataclass(frozen=True)
class Stream:
    path: str
    prompt: str
    expected: str
    cancel_after_s: float | None

    def classify(self, reply):
        text = reply.texts[0]
        if not self.expected.startswith(text):
            return "wrong"
        if reply.error:
            return "lost"
        if reply.is_complete:
            return "right" if text == self.expected else "wrong"
        return "cancelled" if reply.is_cancelled else "lost"


class StageFaults:
    """Each round ends with a count of the held blocks, because a later kill of prefill would hide them."""

    def __init__(self, node, relay: TextClient, load: Load):
        self._node = node
        self._relay = relay
        self._load = load
        self._groups = ClusterFile.parse(node.config.read_text())["groups"]
        self._generations = dict.fromkeys(self._groups, 1)
        self._random = random.Random(SEED)
        self._documents = [self._create_text(60) for _ in range(4)]

    def connect(self, group):
        key = self._groups[group]["env"].get("VLLM_API_KEY")
        options = {"headers": {"Authorization": f"Bearer {key}"}} if key else {}
        return TextClient(self._relay.http, self._node.get_rank_url(group), options)

    async def run_round(self, streams, victims):
        """`victims`: for each group, the title of the process that is killed."""

        def kill_ranks():
            for group, title in victims.items():
                os.kill(vllm.member(self._node, f"rank/{group}/0", title).pid, signal.SIGKILL)
                self._generations[group] += 1

        results = await self._send_streams(streams, kill_ranks)
        print(f"seed {SEED}, killed {list(victims)}: {dict(results)}")
        assert set(results) == {"right", "cancelled"}
        await self.assert_recovery()

    async def run_round_with_killed_relay(self):
        """Its streams are lost, but their blocks must not be."""
        pid = self._node.pids()["router"]
        streams = 2 * self._load.clients
        results = await self._send_streams(streams, lambda: os.killpg(pid, signal.SIGKILL))
        print(f"seed {SEED}, killed the relay: {dict(results)}")
        assert results["lost"]
        assert not results["wrong"]
        self._node.wait("a new relay", lambda: self._node.pids()["router"] != pid)
        await self.assert_recovery()

    async def send_streams_during(self, faults):
        """Return how many streams had each result until the coroutine has ended, or until the first bad one."""
        results = Counter()
        injecting = asyncio.create_task(faults)

        async def run_client():
            while not injecting.done():
                result = await self._send_stream(self._plan_stream())
                results[result] += 1
                if result in ("wrong", "lost"):
                    injecting.cancel()

        await asyncio.gather(*(run_client() for _ in range(self._load.clients)))
        if not injecting.cancelled():
            injecting.result()
        return results

    async def assert_that_misuse_is_detected(self, prefill, decode):
        """Bypass the relay, leave blocks without an owner, and then read them again after their release."""
        body = build_body(TEXT, self._create_text(100), 1, kv_transfer_params={"do_remote_decode": True})
        async with self.connect(prefill).post(TEXT, body) as response:
            body["kv_transfer_params"] = (await response.json())["kv_transfer_params"]
        assert await self._count_held_blocks() >= len(body["kv_transfer_params"]["remote_block_ids"][0]) > 0
        await self.connect(decode).send(TEXT, body)
        await self.assert_recovery()
        await self.connect(decode).send(TEXT, body)
        await until(lambda: self._find_log_lines(EARLY_RELEASE))

    def _create_text(self, words):
        return " ".join("".join(self._random.choices(string.ascii_lowercase, k=4)) for _ in range(words))

    def _plan_stream(self):
        last = self._random.randrange(110, 900)
        question = self._create_text(self._random.randint(10, 40))
        prompt = f"{self._random.choice(self._documents)} {question} {last - 2}, {last - 1}, {last},"
        # Prefill and the handoff are short, so a uniform distribution would rarely hit them.
        delay_s = math.exp(self._random.uniform(math.log(EARLIEST_CANCEL_S), math.log(self._load.stream_s)))
        cancel_after_s = delay_s if self._random.random() < CANCELLED_SHARE else None
        return Stream(self._random.choice(APIS), prompt, self._load.expect_text(last), cancel_after_s)

    async def _send_stream(self, stream):
        body = build_body(stream.path, stream.prompt, self._load.tokens, stream=True)
        reply = await self._relay.send(stream.path, body, stream.cancel_after_s)
        result = stream.classify(reply)
        if result in ("wrong", "lost"):
            print(f"{result}: {stream.path} {reply.texts[0]!r} {reply.error[:300]}")
        return result

    async def _send_streams(self, count, inject_fault):
        """Return how many had each result. The fault comes when there are streams in every phase."""
        load = self._load
        planned = [self._plan_stream() for _ in range(count)]
        right_before_fault = self._random.randint(1, count // 8)
        results = Counter()

        async def run_client(number):
            await asyncio.sleep(load.stream_s * number / load.clients)
            while planned:
                result = await self._send_stream(planned.pop())
                results[result] += 1
                if result == "right" and results["right"] == right_before_fault:
                    await asyncio.to_thread(inject_fault)

        await asyncio.gather(*map(run_client, range(load.clients)))
        assert results["right"] >= right_before_fault, results
        return results

    async def assert_recovery(self):
        counts = []

        async def are_blocks_free():
            counts.append(await self._count_held_blocks())
            return counts[-1] == 0

        self._node.wait(
            "the restarts", lambda: sum(self._read_generations().values()) >= sum(self._generations.values())
        )
        self._node.wait_for_state()
        await until(are_blocks_free, RELEASE_DEADLINE_S, lambda: f"{counts[-1]} blocks are left to the timeout")
        assert self._find_log_lines(EARLY_RELEASE) == []
        assert self._find_log_lines(EXPIRY) == []
        assert self._read_generations() == self._generations

    def _read_generations(self):
        groups = self._node.status()["groups"]
        return {name: groups[name]["generation"] for name in self._groups}

    async def _count_held_blocks(self):
        count = 0
        for name, group in self._groups.items():
            rank = self.connect(name)
            if group["role"] == "producer":
                # vLLM updates the metric only after a step.
                assert (await rank.send(TEXT, build_body(TEXT, "x", 1))).is_complete
            count += round(await rank.read_metric("kv_cache_usage_perc") * group["args"]["num-gpu-blocks-override"])
        return count

    def count_log_lines(self, pattern):
        return len(self._find_log_lines(pattern))

    def _find_log_lines(self, pattern):
        logs = (log.read_text(errors="replace") for log in self._node.dir.glob("n0/log/rank-*"))
        return list(filter(re.compile(pattern).search, "\n".join(logs).splitlines()))

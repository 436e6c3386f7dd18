"""Show on two replicas of a real model that they share the cache, and that a stream survives its rank."""

from __future__ import annotations

import contextlib
import random
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TextIO

from yrnode.demo.client import ChatResponse, open_url, request_chat
from yrnode.demo.progress import show_progress
from yrnode.model.text import sanitize_text
from yrnode.process.process_table import read_process
from yrnode.process.termination import signal_processes
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

if TYPE_CHECKING:
    from yrnode.interface.commands import CacheHitJson, KilledStreamJson, ShowcaseJson

MIN_HIT_SHARE = 0.9
"""The share of the prompt that must come from the cache.

That has only whole blocks, so the end is always computed.
"""
RESPONSE_TOKENS = 24
STORY_PROMPT = "Tell a story about a robot that repairs clocks."
STORY_TOKENS = 120
KILL_AFTER = 20
_INVENTORY_LINES = 124
"""The number of lines in the long prompt, which make about 1,500 tokens."""
_TOWNS = ("Lyon", "Porto", "Oslo", "Turin", "Leeds", "Basel", "Ghent", "Bern")
_GOODS = ("lamps", "chairs", "kettles", "clocks", "ropes", "mirrors", "blankets", "candles")
_COUNT_TIMEOUT_S = 15.0
"""How long to wait for the relay's counts, which the daemon gets with a delay."""


@dataclass(frozen=True)
class DemoReplica:
    rank: str
    url: str
    pid: int


def create_inventory_prompt(seed: int, question: str = "Repeat the first two lines of the inventory.") -> str:
    """Return a long prompt whose response depends on its beginning. Prompts with different seeds share no block."""
    choices = random.Random(seed)  # noqa: S311  not for a secret
    lines = (
        f"The shop in {choices.choice(_TOWNS)} has {choices.randrange(10, 100)} {choices.choice(_GOODS)}."
        for _ in range(_INVENTORY_LINES)
    )
    return "\n".join((f"Inventory {seed}:", *lines, "", question))


def run_showcase(
    replicas: Sequence[DemoReplica], relay_url: str, count_resumed: Callable[[], int], output: TextIO
) -> ShowcaseJson:
    """Show a cache hit and a stream that survives the death of its rank, and return both results.

    `count_resumed` returns how many streams the relay has resumed.
    """
    hit = _show_cache_hit(replicas, output)
    stream = _show_killed_stream(replicas, relay_url, count_resumed, output)
    return {"cache_hit": hit, "killed_stream": stream}


def list_failures(result: ShowcaseJson) -> list[str]:
    """Return what the showcase has not shown."""
    hit, stream = result["cache_hit"], result["killed_stream"]
    expectations = {
        f"less than {MIN_HIT_SHARE:.0%} of the prompt came from the cache": (
            hit["hit_tokens"] >= MIN_HIT_SHARE * hit["prompt_tokens"]
        ),
        "the cache has changed the text": hit["same_text"],
        "the kill did not interrupt the stream": stream["resumed"],
        "the kill has changed the text": stream["same_text"],
    }
    return [failure for failure, is_met in expectations.items() if not is_met]


def _show_cache_hit(replicas: Sequence[DemoReplica], output: TextIO) -> CacheHitJson:
    # The first long prompt of a rank is slower, which would exaggerate the gain.
    with show_progress("warming up the replicas", lambda: "computing a long prompt on each"):
        for seed, replica in enumerate(replicas, start=2):
            request_chat(replica.url, create_inventory_prompt(seed), RESPONSE_TOKENS)

    def send_prompt(replica: DemoReplica) -> ChatResponse:
        response = request_chat(replica.url, create_inventory_prompt(1), RESPONSE_TOKENS)
        hits = f"{response.cached_tokens} of {response.prompt_tokens} tokens from the cache"
        print(f"   {replica.rank}: {hits}, first token after {response.first_token_s:.2f} s", file=output)
        print(f"      {sanitize_text(response.text)}", file=output, flush=True)
        return response

    print("\n1. One replica computes a long prompt. The other one loads it from the cache.", file=output, flush=True)
    computed, loaded = map(send_prompt, replicas)
    is_same = loaded.text == computed.text
    share = f"{loaded.cached_tokens / loaded.prompt_tokens:.0%} of the prompt hit"
    speed = f"the first token took {loaded.first_token_s / computed.first_token_s:.0%} of the time"
    print(f"   {share}, {speed}, and the text is {'the same' if is_same else 'DIFFERENT'}.", file=output, flush=True)
    return {
        "prompt_tokens": loaded.prompt_tokens,
        "hit_tokens": loaded.cached_tokens,
        "first_token_s": round(computed.first_token_s, 3),
        "hit_first_token_s": round(loaded.first_token_s, 3),
        "same_text": is_same,
    }


def _show_killed_stream(
    replicas: Sequence[DemoReplica], relay_url: str, count_resumed: Callable[[], int], output: TextIO
) -> KilledStreamJson:
    print(f'\n2. A rank is killed while it streams through the relay: "{STORY_PROMPT}"', file=output, flush=True)
    with show_progress("requesting the story without a kill, to compare with it", lambda: "streaming"):
        reference = request_chat(relay_url, STORY_PROMPT, STORY_TOKENS, min_tokens=STORY_TOKENS)
    resumed_before = count_resumed()
    killer = _StreamKiller(replicas, output)
    print("      ", end="", file=output)
    try:
        response = request_chat(relay_url, STORY_PROMPT, STORY_TOKENS, killer.receive_part, min_tokens=STORY_TOKENS)
    finally:
        print(file=output)
    is_resumed = _wait_for_count(count_resumed, resumed_before + 1)
    is_same = response.text == reference.text
    outcome = (
        f"resumed the stream after {response.longest_pause_s:.1f} s" if is_resumed else "has NOT RESUMED a stream"
    )
    comparison = "the same as" if is_same else "DIFFERENT from that"
    print(f"   The relay {outcome}, and the text is {comparison} without the kill.\n", file=output, flush=True)
    return {
        "rank": killer.killed_rank,
        "resumed": is_resumed,
        "pause_s": round(response.longest_pause_s, 3),
        "same_text": is_same,
    }


class _StreamKiller:
    """Prints the parts of a stream, and kills the rank that sends them.

    The relay does not reveal that rank. The others may be busy with yrnode's test requests, but not for long.
    """

    def __init__(self, replicas: Sequence[DemoReplica], output: TextIO) -> None:
        self.killed_rank = ""
        self._always_busy = replicas
        self._output = output
        self._parts = 0

    def receive_part(self, part: str) -> None:
        print(sanitize_text(part), end="", file=self._output, flush=True)
        self._parts += 1
        if self._parts < KILL_AFTER or self.killed_rank:
            return
        self._always_busy = list(filter(_is_busy, self._always_busy))
        if len(self._always_busy) == 1:
            (streaming,) = self._always_busy
            signal_processes(filter(None, [read_process(streaming.pid)]), signal.SIGKILL)
            self.killed_rank = streaming.rank
            print(f" [{streaming.rank} killed]", end="", file=self._output, flush=True)


def _is_busy(replica: DemoReplica) -> bool:
    with contextlib.suppress(OSError), open_url(f"{replica.url}/metrics") as page:
        return parse_engine_metrics(page.read()).running > 0
    return False


def _wait_for_count(count: Callable[[], int], expected: int) -> bool:
    deadline = time.monotonic() + _COUNT_TIMEOUT_S
    while count() < expected:
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True

"""Replicas with a simple model of an engine, behind the relay's real choice of a rank. They produce records."""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from yrnode.relay.client import UNAVOIDED_SHARE
from yrnode.relay.preferences import leave_out_avoided
from yrnode.relay.prompt_work import PromptWork
from yrnode.relay.protocol.request_record import COMPLETED, AttemptRecord, RequestRecord
from yrnode.relay.rank_choice import CachedPrompt, Target, choose_rank
from yrnode.relay.routes import RouteTable

PREFILL_BYTES_PER_S = 32_000


@dataclass
class Prompt:
    conversation: int
    size: int
    tokens: int
    max_tokens: int | None = None
    is_stream: bool = True
    only_at: str = ""
    misses_cache: bool = False
    """The rank computes all of it, although it looks like a later turn."""
    document: int = 0
    """The number of a text that is 90 % of the prompt, and that other conversations begin with too."""
    address: str = "127.0.0.1"


@dataclass
class Replica:
    """It computes one prompt after another, and each prompt pauses the streams."""

    name: str
    capacity: int = 64
    generation: int = 1
    prefill_slowdown: float = 1.0
    decode_slowdown: float = 1.0
    path_s_per_byte: float = 0.0
    spoil: Callable[[RequestRecord], None] = lambda record: None
    has_prefix_cache: bool = True
    documents: set[tuple[int, int]] = field(default_factory=set)
    """The cached ones, each with the generation that has computed it."""
    load: int = 0
    free_at: float = 0.0
    prefill_s: float = 0.0
    ends: list[float] = field(default_factory=list)

    @property
    def group(self):
        """Its name is that of its group, or `GROUP/RANK`."""
        return self.name.partition("/")[0]

    @property
    def target(self):
        return Target(self.name, self.group, capacity=self.capacity, name=self.name)


class SimulatedReplicas:
    def __init__(self, seed, *replicas):
        self.random = random.Random(seed)
        self.replicas = {replica.name: replica for replica in replicas or map(Replica, "abc")}
        self.records = []
        self.avoided = frozenset()
        self.now = 1000.0
        self._work = PromptWork()
        self._last_ranks = {}
        self._events = []
        self._numbers = itertools.count(1)

    def create_prompt(self, median_size=3000, **fields):
        """Sizes and lengths have heavy tails."""
        size = min(400_000, int(self.random.lognormvariate(0, 1.2) * median_size) + 100)
        max_tokens = self.random.choice([None, None, 16, 256, 4096])
        tokens = min(max_tokens or 2000, int(self.random.lognormvariate(4.5, 1.2)))
        usual = {"size": size, "tokens": tokens, "max_tokens": max_tokens, "is_stream": self.random.random() < 0.8}
        return Prompt(**{"conversation": next(self._numbers), **usual, **fields})

    def add_arrivals(self, per_s, create_prompt):
        def arrive():
            self._send(create_prompt(), lambda: None)
            self._schedule(self.random.expovariate(per_s), arrive)

        self._schedule(0, arrive)

    def add_loops(self, count, create_prompt, pause_s=0.5, turns=1):
        """Each client waits for its response. Its conversations have so many turns."""

        def ask(previous=None, turn=0):
            prompt = create_prompt()
            if turn % turns:
                prompt.conversation = previous.conversation
                prompt.size += previous.size
            self._send(prompt, lambda: self._schedule(pause_s, lambda: ask(prompt, turn + 1)))

        for _ in range(count):
            self._schedule(self.random.random(), ask)

    def run(self, seconds):
        end = self.now + seconds
        while self._events[0][0] < end:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = end

    def split_records(self, name, kept=256):
        """Return the latest records of a replica, and those of the others."""
        recent = self.records[-kept * len(self.replicas) :]
        own = [record for record in recent if record.attempts[0].group == name]
        return own, [record for record in recent if record.attempts[0].group != name]

    def _schedule(self, delay_s, action):
        heapq.heappush(self._events, (self.now + delay_s, next(self._numbers), action))

    def _choose(self, prompt):
        loads = {replica.target: replica.load for replica in self.replicas.values()}
        last = self._last_ranks.get(prompt.conversation)
        cached = last and CachedPrompt(last, prompt.size)
        ranks = list(loads)
        if self.avoided and self.random.random() >= UNAVOIDED_SHARE:
            ranks = leave_out_avoided(RouteTable(avoided=self.avoided), ranks, loads, ())
        target = choose_rank(str(prompt.conversation).encode(), ranks, loads, cached=cached)
        replica = self.replicas[prompt.only_at or target.name]
        self._last_ranks[prompt.conversation] = replica.target
        return replica

    def _send(self, prompt, on_end):
        replica = self._choose(prompt)
        previous = self._work.record_turn(prompt.conversation, replica.name, replica.generation, prompt.size)
        attempt = AttemptRecord(replica.name, replica.group, generation=replica.generation, outcome=COMPLETED)
        attempt.load, attempt.capacity = replica.load, replica.capacity
        attempt.cached_size = previous if previous <= prompt.size else 0
        if prompt.document:
            attempt.repeats_opening = self._work.record_opening(prompt.document, "", replica.name, replica.generation)
        record = RequestRecord(
            "id", self.now, prompt.address, is_inference=True, outcome=COMPLETED, attempts=[attempt]
        )
        record.size, record.conversation = prompt.size, prompt.conversation
        record.is_stream, record.max_tokens = prompt.is_stream, prompt.max_tokens
        inflows = self._work.add_body(replica.name, self.now, prompt.size, attempt.cached_size)
        replica.load += 1

        def end():
            replica.load -= 1
            attempt.duration_s = self.now - record.time
            inflows.record_rates(self._work.add_body(replica.name, self.now), attempt)
            attempt.events = prompt.tokens + 3 if prompt.is_stream else 0
            record.completion_tokens = None if prompt.is_stream else prompt.tokens
            record.finish_reason = "length" if prompt.tokens == prompt.max_tokens else "stop"
            replica.spoil(record)
            self.records.append(record)
            on_end()

        self._schedule(prompt.size * replica.path_s_per_byte, lambda: self._compute(replica, prompt, record, end))

    def _compute(self, replica, prompt, record, end):
        [attempt] = record.attempts
        replica.ends = sorted(at for at in replica.ends if at > self.now)
        place_at = replica.ends[-replica.capacity] if len(replica.ends) >= replica.capacity else self.now
        cached_size = attempt.cached_size
        if prompt.document:
            cached_size = prompt.size * 9 // 10 if (prompt.document, replica.generation) in replica.documents else 0
            replica.documents.add((prompt.document, replica.generation))
        if prompt.misses_cache or not replica.has_prefix_cache:
            cached_size = 0
        record.prompt_tokens, record.cached_tokens = prompt.size // 4, cached_size // 4
        prefill_s = (prompt.size - cached_size) / PREFILL_BYTES_PER_S * replica.prefill_slowdown
        replica.free_at = max(replica.free_at, self.now) + prefill_s
        replica.prefill_s += prefill_s
        first_at = max(replica.free_at, place_at + prefill_s) + 0.05 * self.random.lognormvariate(0, 0.5)
        attempt.ttft_s = first_at - record.time if prompt.is_stream else None
        step_s = 0.02 * (1 + min(replica.load, replica.capacity) / 16) * replica.decode_slowdown
        decoded_at = first_at + prompt.tokens * step_s * self.random.lognormvariate(0, 0.1)
        replica.ends.append(decoded_at)
        earlier_prefill_s = replica.prefill_s
        self._schedule(decoded_at - self.now, lambda: self._schedule(replica.prefill_s - earlier_prefill_s, end))

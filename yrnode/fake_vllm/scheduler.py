"""The scheduler of one EngineCore: which requests compute how many tokens in the next step."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from yrnode.fake_vllm.block_pool import BlockPool, hash_blocks
from yrnode.fake_vllm.external_cache import LOAD_STUCK
from yrnode.fake_vllm.options import VllmOptions
from yrnode.fake_vllm.process_titles import write_log_record

OUTPUT_WORDS = ("the", "a", "cache", "rank", "block", "token", "node", "lease", "key", "of", "and", "to", "in")
HOLD_TIMEOUT_S = float(os.environ.get("VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", "480"))
FLOPS_PER_TOKEN = 1e9
SKIPPED_FROM_TOKEN = 80
"""The output token from which a fault makes a request stall. No test request of yrnode gets so far."""
BlockLookup = Callable[[list[str]], int]
"""A function that returns how many of the first blocks the external cache has."""


@dataclass
class EngineRequest:
    id: str
    tokens: list[int]
    max_tokens: int
    ignore_eos: bool
    stuck: bool
    """Whether the request makes no progress, as an injected fault."""
    keeps_blocks: bool
    """Whether the request keeps its blocks after its end, until a decode rank has fetched them."""
    awaits_transfer: bool
    """Whether the request waits for its blocks from a prefill rank."""
    hashes: list[str]
    """The hash of each full block of the prompt."""
    seed: bytes
    answer: Sequence[str] = ()
    """The first output tokens, if the prompt has an evident continuation."""
    is_transferred: bool = False
    cached_tokens: int = 0
    waits_for_cache: bool = False
    """Whether the request waits forever for blocks of the external cache."""
    computed: int = 0
    """Tokens of prompt and output that are in the KV cache."""
    generated: int = 0
    full_blocks: int = 0
    """The number of full blocks that the request holds, which others can reuse."""
    private_blocks: int = 0
    saved_blocks: int = 0
    """Blocks that the external cache has already, or that came from a cache."""

    def generate_word(self) -> str:
        """Return the next output token, which depends on the prompt only."""
        digest = hashlib.sha256(self.seed + self.generated.to_bytes(4, "big")).digest()
        self.generated += 1
        if self.generated <= len(self.answer):
            return self.answer[self.generated - 1]
        return " " + OUTPUT_WORDS[digest[0] % len(OUTPUT_WORDS)]

    def get_finish_reason(self) -> str | None:
        if self.generated >= self.max_tokens:
            return "length"
        return "stop" if not self.ignore_eos and self.generated >= 256 + self.seed[0] else None


Step = list[tuple[EngineRequest, int]]
"""Requests with the number of tokens that each computes."""


@dataclass
class Scheduler:
    """Chooses the requests of each step, first come, first served.

    Running requests come before new prompts, which are computed in chunks.
    """

    options: VllmOptions
    find_external: BlockLookup | None
    load_external: BlockLookup | None
    waiting: list[EngineRequest] = field(default_factory=list)
    running: list[EngineRequest] = field(default_factory=list)
    blocks_to_save: list[str] = field(default_factory=list)
    deferred: list[EngineRequest] = field(default_factory=list)
    """Requests that wait for a transfer."""
    fetching: set[str] = field(default_factory=set)
    """The IDs of the running transfers, which an abort does not end."""
    held: dict[str, tuple[EngineRequest, float]] = field(default_factory=dict)
    """Finished requests that keep their blocks, each with its deadline."""
    is_asleep: bool = False
    is_leaking: bool = False
    has_wrong_blocks: bool = False
    flops: float = 0.0

    def __post_init__(self) -> None:
        self.cache_stats = dict.fromkeys(("local_queries", "local_hits", "external_queries", "external_hits"), 0)
        self.pool = BlockPool(self.options.num_blocks)

    def add(self, message: dict[str, Any]) -> None:
        tokens = message["tokens"]
        hashes = hash_blocks(tokens, self.options.block_size, message.get("salt", ""))
        seed = hashlib.sha256(repr(tokens).encode()).digest()
        fields = {name: value for name, value in message.items() if name not in ("op", "crash", "salt")}
        request = EngineRequest(**fields, hashes=hashes, seed=seed)
        (self.deferred if request.awaits_transfer else self.waiting).append(request)
        if request.awaits_transfer:
            self.fetching.add(request.id)

    def describe(self, request_ids: list[str]) -> dict[str, tuple[str, int]]:
        """Return the phase and the computed tokens of the known requests, as yrnode's plug-in does in vLLM."""
        states = dict.fromkeys((*self.held, *self.fetching), ("ended", 0))
        for request in self.waiting:
            states[request.id] = "queued", len(request.tokens) * request.is_transferred
        for request in self.deferred:
            states[request.id] = "receiving", len(request.tokens)
        total = 0
        for request in sorted(self.running, key=lambda request: request.generated == 0):
            total += request.computed
            phase = "receiving" if request.waits_for_cache else "running"
            states[request.id] = "queued" if self.is_asleep else phase, request.computed if request.stuck else total
        return {request_id: states[request_id] for request_id in request_ids if request_id in states}

    def end_transfer(self, request_id: str, is_copied: bool) -> None:
        """Queue a request that has waited for its KV transfer. Unless `is_copied`, it computes its whole prompt."""
        for request in [request for request in self.deferred if request.id == request_id]:
            self.deferred.remove(request)
            request.is_transferred = is_copied
            self.waiting.append(request)

    def free_held_blocks(self, request_id: str) -> None:
        if request_id in self.held:
            self._release_blocks(self.held.pop(request_id)[0])

    def free_expired_blocks(self) -> bool:
        """Free the held blocks whose deadline has passed. Return whether there were any."""
        expired = [request_id for request_id, (_, deadline) in self.held.items() if deadline < time.monotonic()]
        for request_id in expired:
            write_log_record("ERROR", f"Force freed expired request: {request_id}.")
            self.free_held_blocks(request_id)
        return bool(expired)

    def abort(self, request_id: str) -> None:
        for queue in (self.waiting, self.deferred, self.running):
            for request in [request for request in queue if request.id == request_id]:
                queue.remove(request)
                self._release_blocks(request)

    def skip_long_answers(self) -> None:
        for request in self.running:
            request.stuck |= request.generated >= SKIPPED_FROM_TOKEN

    def has_work(self) -> bool:
        """Return whether a step would try to make progress."""
        return not self.is_asleep and (bool(self.waiting) or any(not request.stuck for request in self.running))

    def is_full(self) -> bool:
        return self._count_computing() >= self.options.max_num_seqs

    def schedule_step(self, may_admit: bool) -> Step:
        step: Step = []
        if self.is_asleep:
            return step
        tokens_left = self.options.max_num_batched_tokens
        active = [request for request in self.running if not request.stuck]
        for request in sorted(active, key=lambda request: request.generated == 0):
            tokens_left = self._schedule_request(request, tokens_left, step)
        while may_admit and self.waiting and tokens_left > 0 and not self.is_full():
            request = self.waiting[0]
            reserved = sum(map(self._count_needed_blocks, self.running))
            reserved += sum(held.full_blocks + held.private_blocks for held, _ in self.held.values())
            if self.is_leaking or (reserved and reserved + self._count_needed_blocks(request) > self.pool.total):
                # vLLM counts the query of each attempt.
                self.cache_stats["local_queries"] += len(request.tokens) * self.options.enable_prefix_caching
                break
            self.running.append(self.waiting.pop(0))
            self._use_cached_blocks(request)
            if not request.waits_for_cache:
                tokens_left = self._schedule_request(request, tokens_left, step)
        return step

    def _count_computing(self) -> int:
        return sum(not request.stuck for request in self.running)

    def _count_needed_blocks(self, request: EngineRequest) -> int:
        """Return how many blocks the request needs until its end."""
        return -(-(len(request.tokens) + request.max_tokens) // self.options.block_size)

    def _schedule_request(self, request: EngineRequest, tokens_left: int, step: Step) -> int:
        """Add a request to the step, with the blocks that it needs. Return how many tokens are left for others."""
        count = min(tokens_left, len(request.tokens) + request.generated - request.computed)
        if count <= 0:
            return tokens_left
        blocks = -(-(request.computed + count) // self.options.block_size)
        missing = max(0, blocks - request.full_blocks - request.private_blocks)
        self.pool.allocate(missing)
        request.private_blocks += missing
        step.append((request, count))
        return tokens_left - count

    def _use_cached_blocks(self, request: EngineRequest) -> None:
        """Use the blocks of the local cache, then further ones of the external cache.

        At least one token is always computed. External queries count only what the local cache does not have.
        """
        size = self.options.block_size
        total = len(request.tokens)
        stats = self.cache_stats
        # Speculative decoding computes the last block of a prompt again.
        usable = request.hashes[: max(0, (total - 1) // size - bool(self.options.speculative_config))]
        if self.options.enable_prefix_caching:
            request.full_blocks = self.pool.count_cached(usable)
            self.pool.hold(usable[: request.full_blocks])
            stats["local_queries"] += total
            stats["local_hits"] += request.full_blocks * size
        if request.is_transferred:
            stats["external_queries"] += total - request.full_blocks * size
            stats["external_hits"] += total - request.full_blocks * size
        if self.find_external and self.load_external:
            missing = usable[request.full_blocks :]
            found = self.find_external(missing) if missing else 0
            stats["external_queries"] += total - request.full_blocks * size
            stats["external_hits"] += found * size
            loaded = self.load_external(missing[:found]) if found else 0
            if loaded == LOAD_STUCK:
                request.stuck = True
                request.waits_for_cache = True
                loaded = 0
            self.pool.allocate(loaded)
            self.pool.fill(missing[:loaded])
            request.full_blocks += loaded
        request.computed = total - 1 if request.is_transferred else request.full_blocks * size
        request.saved_blocks = request.full_blocks
        request.cached_tokens = request.computed
        if request.full_blocks and self.has_wrong_blocks:
            request.answer = ()

    def finish_step(self, step: Step) -> list[tuple[EngineRequest, str, str | None]]:
        """Account for a computed step. Return the requests that got a token, with its text and a finish reason."""
        outputs = []
        for request, count in step:
            # It may have been aborted during the step.
            if request not in self.running:
                continue
            request.computed += count
            self.flops += count * FLOPS_PER_TOKEN * self.options.enable_mfu_metrics
            full = min(request.computed // self.options.block_size, len(request.hashes))
            new = request.hashes[request.full_blocks : full]
            self.pool.fill(new)
            request.full_blocks = full
            request.private_blocks -= len(new)
            self.blocks_to_save += request.hashes[request.saved_blocks : full]
            request.saved_blocks = max(request.saved_blocks, full)
            if not request.stuck and request.computed == len(request.tokens) + request.generated:
                text = request.generate_word()
                reason = request.get_finish_reason()
                if reason:
                    self.running.remove(request)
                if reason == "length" and request.keeps_blocks:
                    self.held[request.id] = (request, time.monotonic() + HOLD_TIMEOUT_S)
                elif reason:
                    self._release_blocks(request)
                outputs.append((request, text, reason))
        return outputs

    def _release_blocks(self, request: EngineRequest) -> None:
        self.pool.release(request.hashes[: request.full_blocks], request.private_blocks)
        request.full_blocks = 0
        request.private_blocks = 0

    def build_stats(self) -> dict[str, float]:
        """Return what the engine publishes after a step."""
        running = self._count_computing()
        capacity = len(self.waiting)
        deferred = len(self.deferred) + len(self.running) - running
        counts = {"running": running, "waiting": capacity + deferred, "capacity": capacity, "deferred": deferred}
        usage = 1.0 if self.is_leaking else self.pool.usage
        return {**counts, "usage": usage, "flops": self.flops, **self.cache_stats}

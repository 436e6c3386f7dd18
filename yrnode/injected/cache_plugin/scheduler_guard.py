"""The scheduler's side of a failed load: whatever was computed on top of it is neither sent nor reused.

vLLM caches a block when it schedules it, and after a failure it examines only the running requests. That misses
cancelled and preempted requests, and the later blocks of all but one of those that share a prefix.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from yrnode.injected.cache_plugin.patching import disabling_cache_on_error
from yrnode.injected.cache_plugin.save_gate import STAMP
from yrnode.injected.cache_plugin.shared_state import SharedState
from yrnode.injected.cache_plugin.stores import list_loading_requests
from yrnode.injected.hooks import wrap_method

log = logging.getLogger("vllm.yrnode")

BYPASS_S = 60.0
"""How long a prompt whose load has failed is computed without the external cache, so that its retry succeeds."""


@dataclass(frozen=True)
class Admission:
    """A request that a step has started or resumed. Only then does it load blocks or reuse those of others."""

    step: int
    request_id: str
    block_ids: list[int]
    first_hash: bytes | None
    is_loading: bool


class SchedulerGuard:
    def __init__(self, scheduler: Any, state: SharedState, *, spans_nodes: bool) -> None:
        self._scheduler = scheduler
        self._state = state
        self._spans_nodes = spans_nodes
        self._recomputes = scheduler.recompute_kv_load_failures
        self._step = 0
        self._processed_step = 0
        self._admissions: list[Admission] = []
        """The admissions of the steps whose results the scheduler has not processed yet."""
        self._bypass_until: dict[bytes, float] = {}
        """Until when each prompt bypasses the external cache, by the key from `_identify_prompt`."""

    def attach(self, connector: Any) -> None:
        wrap_method(connector, "get_num_new_matched_tokens", self._match_tokens)
        wrap_method(connector, "build_connector_meta", self._begin_step)
        wrap_method(self._scheduler, "_handle_invalid_blocks", self._handle_invalid_blocks)
        wrap_method(self._scheduler, "update_from_output", self._end_step)
        if hasattr(self._scheduler, "_handle_failed_recving"):
            wrap_method(self._scheduler, "_handle_failed_recving", self._handle_failed_requests)

    def _match_tokens(self, match: Callable[..., Any], request: Any, *args: Any, **kwargs: Any) -> Any:
        with disabling_cache_on_error(self._state):
            if time.monotonic() < self._bypass_until.get(self._identify_prompt(request), 0.0):
                return 0, False
        return match(request, *args, **kwargs)

    def _begin_step(self, build: Callable[..., Any], scheduler_output: Any, *args: Any, **kwargs: Any) -> Any:
        metadata = build(scheduler_output, *args, **kwargs)
        self._step += 1
        with disabling_cache_on_error(self._state):
            for carrier in (metadata, scheduler_output):
                setattr(carrier, STAMP, (self._step, self._processed_step))
            started = [request.req_id for request in scheduler_output.scheduled_new_reqs]
            # vLLM 0.35 schedules a resumed request as a new one.
            resumed = getattr(scheduler_output.scheduled_cached_reqs, "resumed_req_ids", ())
            loading = list_loading_requests(metadata)
            self._admissions += (self._describe_admission(each, each in loading) for each in (*started, *resumed))
        return metadata

    def _describe_admission(self, request_id: str, is_loading: bool) -> Admission:
        # With several KV cache groups, the store reports no blocks but the step.
        block_ids = self._scheduler.kv_cache_manager.get_block_ids(request_id)[0]
        hashes = self._scheduler.requests[request_id].block_hashes
        return Admission(self._step, request_id, list(block_ids), hashes[0] if hashes else None, is_loading)

    def _end_step(self, update: Callable[..., Any], scheduler_output: Any, *args: Any, **kwargs: Any) -> Any:
        outputs = update(scheduler_output, *args, **kwargs)
        self._scheduler.recompute_kv_load_failures = self._recomputes
        self._processed_step, _ = getattr(scheduler_output, STAMP, (self._processed_step, 0))
        self._admissions = [each for each in self._admissions if each.step > self._processed_step]
        return outputs

    def _handle_invalid_blocks(
        self, handle: Callable[..., set[str]], invalid_block_ids: set[int], *args: Any, **kwargs: Any
    ) -> set[str]:
        """Handle a failed load, and return the requests whose output of this step is dropped.

        If steps may have computed on the invalid blocks, this empties the prefix cache and fails the affected
        requests. A negative ID is the number of a step, in which any load may have failed (`connector_guard.py`).
        A text is the ID of a request whose transfer has failed, which the other plug-in handles.
        """
        scheduler = self._scheduler
        failed_steps = {-each for each in invalid_block_ids if isinstance(each, int) and each < 0}
        block_ids = invalid_block_ids - {-step for step in failed_steps}
        # It is empty after an asynchronous load, on which nothing has been computed yet.
        corrupted = find_corrupted_requests(self._admissions, block_ids, failed_steps)
        if corrupted or failed_steps:
            # vLLM cannot rewind a request whose steps have run, so `recompute` would give it a wrong response.
            scheduler.recompute_kv_load_failures = False
            # An error here must end the engine, since it would otherwise reuse corrupted blocks.
            manager = scheduler.kv_cache_manager
            manager.evict_blocks(set(range(len(manager.block_pool.blocks))))
        failed = handle(block_ids, *args, **kwargs) if block_ids else set()
        failed |= {request.request_id for request in self._list_unfinished(corrupted)}
        if failed_steps:
            log.error("yrnode: a load from the external cache has failed, so these requests fail: %s", sorted(failed))
        with disabling_cache_on_error(self._state):
            self._bypass_cache(self._list_unfinished(failed | scheduler.failed_recving_kv_req_ids))
        return failed

    def _handle_failed_requests(self, handle: Callable[[set[str]], set[str]], request_ids: set[str]) -> set[str]:
        """Let the retries of these requests bypass the cache.

        vLLM 0.35 reports the failed asynchronous loads of a hybrid model here, by request.
        """
        with disabling_cache_on_error(self._state):
            self._bypass_cache(self._list_unfinished(request_ids))
        return handle(request_ids)

    def _list_unfinished(self, request_ids: Iterable[str]) -> list[Any]:
        requests = map(self._scheduler.requests.get, request_ids)
        return [request for request in requests if request is not None and not request.is_finished()]

    def _bypass_cache(self, requests: Iterable[Any]) -> None:
        now = time.monotonic()
        self._bypass_until = {prompt: until for prompt, until in self._bypass_until.items() if until > now}
        for request in requests:
            self._bypass_until[self._identify_prompt(request)] = now + BYPASS_S

    def _identify_prompt(self, request: Any) -> bytes:
        """Return the key under which a request's prompt bypasses the cache.

        On several nodes all prompts have one key, because the scheduler's lookups do not see the breakers of the
        other nodes.
        """
        if self._spans_nodes or not request.block_hashes:
            return b""
        return bytes(request.block_hashes[-1])


def find_corrupted_requests(
    admissions: list[Admission], invalid_block_ids: set[int], failed_steps: set[int]
) -> set[str]:
    """Return the requests whose load may have failed, and those with the same first block as such a request.

    The latter may have reused blocks that were computed from the invalid ones.
    """
    prefixes = {
        each.first_hash
        for each in admissions
        if (each.is_loading and each.step in failed_steps) or not invalid_block_ids.isdisjoint(each.block_ids)
    }
    return {each.request_id for each in admissions if each.first_hash in prefixes}

"""Hook vLLM's engine client, so that an exchange gets its request's sequences and outputs, whatever the API."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import math
import re
import sys
import weakref
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

from yrnode.injected.middleware import connectors, plugin, preemption
from yrnode.injected.middleware.engine import BlockLease, SequencePhase, SequenceState
from yrnode.injected.middleware.exchange import BY_REQUEST_ID, Exchange, PromptSource, SequenceChanges, SequenceOutput
from yrnode.injected.middleware.token_meter import CURRENT_METER, TokenMeter

log = logging.getLogger("vllm.yrnode")

CURRENT_EXCHANGE: ContextVar[Exchange | None] = ContextVar("exchange", default=None)
CACHE_COUNTS = ("num_cached_tokens", "num_cache_creation_tokens")
_PREFILL_HITS = "yrnode_cached_tokens"
"""The key of prefill's cached tokens in its `kv_transfer_params`, which another router passes on to decode."""
_PROMPT_SCORES = ("prompt_logprobs", "prompt_logprob_token_ids")
_PROMPT_INDEX = re.compile(r"[-_]([0-9]{1,9})$")
"""Matches the prompt's index, which each API with several prompts appends to the request ID."""


class HookedEngine:
    """The `RankEngine` of vLLM. Create it before `replay.hook_engine` runs, so that it gets the extended prompts."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._submit = client.engine_core.add_request_async
        self._process = client.output_processor.process_outputs
        client.engine_core.add_request_async = self._submit_sequence
        client.output_processor.process_outputs = self._process_outputs

    async def describe(self, request_ids: list[str]) -> dict[str, SequenceState] | None:
        core = self._client.engine_core
        try:
            if not plugin.reaches_engines(self._client.vllm_config):
                return None
            # The public call returns only the first engine's result.
            calls = [
                core._call_utility_async(plugin.DESCRIBE_METHOD, request_ids, engine=engine)
                for engine in core.core_engines
            ]
            # Some releases fail on the reply to a cancelled call.
            replies = await asyncio.shield(asyncio.gather(*calls))
        except Exception:
            return None
        return {
            request_id: SequenceState(SequencePhase(phase), *fields)
            for reply in replies
            for request_id, (phase, *fields) in reply.items()
        }

    def list_unfinished(self, request_ids: list[str]) -> list[str]:
        return [each for each in request_ids if each in self._client.output_processor.request_states]

    async def abort(self, request_ids: list[str]) -> None:
        # A dead engine has no requests.
        with contextlib.suppress(Exception):
            if unfinished := self.list_unfinished(request_ids):
                states = self._client.output_processor.request_states
                # vLLM forgets a request with several choices only if it is aborted as a whole.
                whole = {states[key].parent_req.request_id if states[key].parent_req else key for key in unfinished}
                await self._client.abort(list(whole), internal=True)

    async def release(self, params: Mapping[str, Any]) -> None:
        await asyncio.to_thread(connectors.release_blocks, params)

    def read_lease(self, params: Mapping[str, Any]) -> BlockLease:
        return connectors.read_lease(params, self._client.vllm_config.kv_transfer_config.kv_connector_extra_config)

    def can_hold(self, prompts: list[tuple[str, int]]) -> bool:
        config = self._client.vllm_config
        cache = config.cache_config
        lengths = [length for _, length in (set(prompts) if cache.enable_prefix_caching else prompts)]
        shards = _count_cache_shards(config.parallel_config)
        # Equal prompts share their full blocks, but each sequence has a last one of its own.
        blocks = sum(length // (cache.block_size * shards) for length in lengths) + len(prompts)
        return bool(blocks < (cache.num_gpu_blocks or math.inf) / len(self._client.engine_core.core_engines))

    async def _submit_sequence(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        exchange = CURRENT_EXCHANGE.get()
        changes = SequenceChanges()
        if exchange and request.sampling_params and not getattr(request, "abort_immediately", False):
            try:
                has_scores = any(getattr(request.sampling_params, name, None) is not None for name in _PROMPT_SCORES)
                if has_scores:
                    exchange.check_prompt_scores()
                changes = exchange.add_sequence(
                    request.request_id, request.prompt_token_ids or (), _read_source(request)
                )
                request = _change_request(request, changes)
                states = self._client.output_processor.request_states
                if changes.cache_counts:
                    _replace_cache_counts(states[request.request_id], changes.cache_counts)
                if has_scores and changes.params is not None:
                    _drop_prompt_scores(request.sampling_params, states[request.request_id])
            except Exception:
                await self._discard(request)
                raise
        if (meter := CURRENT_METER.get()) and not getattr(request, "abort_immediately", False):
            try:
                state = self._client.output_processor.request_states[request.request_id]
                _count_outputs(state, meter, None if changes.cache_counts else _read_transfer(request))
            except Exception:
                meter.is_broken = True
        return await self._submit(request, *args, **kwargs)

    async def _discard(self, request: Any) -> None:
        await self.abort([request.request_id])
        if getattr(request, "mm_features", None) and hasattr(request, "abort_immediately"):
            # The API server sends each image only once, so the engine needs it for later requests.
            request = _change_request(request, SequenceChanges(params={}))
            request.abort_immediately = True
            await self._submit(request)

    def _process_outputs(self, outputs: list[Any], *args: Any, **kwargs: Any) -> Any:
        try:
            timestamp = args[0] if args else kwargs.get("engine_core_timestamp")
            for output in outputs if BY_REQUEST_ID else ():
                exchange = BY_REQUEST_ID.get(output.request_id)
                if exchange and (exchange.awaited_ids or output.finish_reason is not None):
                    exchange.record_output(output.request_id, _read_output(output, timestamp))
        except Exception as e:
            # An exception here would end the server.
            log.warning("yrnode: cannot read the outputs of this vLLM: %s", type(e).__name__)
        return self._process(outputs, *args, **kwargs)


def _count_cache_shards(parallel: Any) -> int:
    """Return the number of workers over which context parallelism spreads the KV cache of a sequence.

    Prefill context parallelism counts in vLLM 0.18 and 0.23, but not in 0.26 and 0.35. A build from source has no
    usable version, so this inspects vLLM's formula for the memory of a sequence.
    """
    try:
        formula = sys.modules["vllm.v1.kv_cache_interface"].FullAttentionSpec.max_memory_usage_bytes
        is_sharded = "prefill_context_parallel_size" in formula.__code__.co_names
    except (KeyError, AttributeError):
        is_sharded = False
    return int(parallel.decode_context_parallel_size * (parallel.prefill_context_parallel_size if is_sharded else 1))


def _read_source(request: Any) -> PromptSource:
    index = _PROMPT_INDEX.search(getattr(request, "external_req_id", None) or "")
    embeddings = getattr(request, "prompt_embeds", None)
    return PromptSource(
        index=int(index[1]) if index else None,
        has_other_inputs=embeddings is not None or bool(getattr(request, "mm_features", None)),
        embeddings=0 if embeddings is None else len(embeddings),
    )


def _change_request(request: Any, changes: SequenceChanges) -> Any:
    if changes.params is None:
        return request
    # The sequences of one request may share their parameters.
    request = copy.copy(request)
    request.sampling_params = sampling = copy.copy(request.sampling_params)
    sampling.extra_args = {**(sampling.extra_args or {}), "kv_transfer_params": changes.params}
    if changes.is_prompt_only:
        sampling.max_tokens = 1
        sampling.min_tokens = 0
        remove_stop_conditions(sampling)
    return request


def remove_stop_conditions(sampling: Any) -> None:
    """Remove the stop tokens and the grammar from the sampling parameters of a prefill.

    A prefill that ends with a stop token keeps no blocks, and a grammar may allow no other token.
    """
    sampling._eos_token_id = None
    sampling.stop_token_ids = []
    sampling.structured_outputs = None


def _drop_prompt_scores(sampling: Any, state: Any) -> None:
    """Turn off the prompt logprobs of a sequence.

    Decode does not compute the prompt, and would return uninitialized memory as its logprobs.
    """
    sampling.prompt_logprobs = None
    # vLLM bypasses its caches to compute them.
    sampling.skip_reading_prefix_cache = False
    state.logprobs_processor.prompt_logprobs = None


def _replace_cache_counts(state: Any, counts: Mapping[str, int]) -> None:
    """Make the outputs of a decode request report these counts of cached tokens, which are prefill's.

    vLLM sets its own counts just before it makes the first output, and before 0.23 for each output.
    """
    make_output = type(state).make_request_output
    # A reference cycle would keep the prompt in memory until the next garbage collection.
    get_state = weakref.ref(state)
    parent = state.parent_req

    def make_output_with_counts(*args: Any, **kwargs: Any) -> Any:
        for name in CACHE_COUNTS:
            if name in counts:
                setattr(get_state(), name, counts[name])
                if hasattr(parent, name):
                    setattr(parent, name, counts[name])
        return make_output(get_state(), *args, **kwargs)

    state.make_request_output = make_output_with_counts


def _read_transfer(request: Any) -> Mapping[str, Any] | None:
    """Return the `kv_transfer_params` of a sequence whose prompt comes from prefill, or None."""
    transfer = (getattr(request.sampling_params, "extra_args", None) or {}).get("kv_transfer_params") or {}
    return transfer if transfer.get("do_remote_prefill") else None


def _count_outputs(state: Any, meter: TokenMeter, transfer: Mapping[str, Any] | None) -> None:
    """Add each output of a sequence to the meter, when the API server processes it.

    With a `transfer`, vLLM's own count of cached tokens includes the transferred ones, so only prefill's is used.
    """
    with_counts = vars(state).get("make_request_output")
    make_output = type(state).make_request_output
    # A reference cycle would keep the prompt in memory until the next garbage collection.
    get_state = weakref.ref(state)
    # A resumed stream has its earlier tokens both here and in its prompt.
    earlier = state.detokenizer.num_output_tokens() if state.detokenizer else 0
    meter.completion_tokens += earlier
    prompt_id = (state.parent_req or state).request_id
    has_prompt = False

    def count_prompt(own: Any, output: Any) -> None:
        cached = own.num_cached_tokens if transfer is None else transfer.get(_PREFILL_HITS)
        meter.add_prompt(prompt_id, own.prompt_len - earlier, max(0, cached) if type(cached) is int else None)
        if (offered := getattr(output, "kv_transfer_params", None)) and offered.get("do_remote_prefill"):
            offered[_PREFILL_HITS] = cached

    def make_counted_output(*args: Any, **kwargs: Any) -> Any:
        nonlocal has_prompt
        own: Any = get_state()
        output = with_counts(*args, **kwargs) if with_counts else make_output(own, *args, **kwargs)
        try:
            meter.completion_tokens += len(args[0] if args else kwargs["new_token_ids"])
            if not (has_prompt or own.is_prefilling):
                has_prompt = True
                count_prompt(own, output)
        except Exception:
            # An exception here would end the server.
            meter.is_broken = True
        return output

    state.make_request_output = make_counted_output


def _read_output(output: Any, timestamp: float | None) -> SequenceOutput:
    # Before 0.23, the output itself has the counts.
    stats = getattr(output, "prefill_stats", output)
    return SequenceOutput(
        has_tokens=bool(output.new_token_ids),
        is_preempted=output.stop_reason == preemption.STOP_REASON,
        params=output.kv_transfer_params,
        cache_counts={name: getattr(stats, name) for name in CACHE_COUNTS if hasattr(stats, name)},
        timestamp=timestamp,
    )

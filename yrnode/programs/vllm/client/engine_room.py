"""Decide whether an engine has room for a long test prompt. The daemon and `yrnode verify` follow this rule.

vLLM admits requests in their order. So a prompt that does not fit into the free blocks holds up all later ones.
"""

from __future__ import annotations

from yrnode.policy.ranks.stall_limit import FULL_CACHE
from yrnode.programs.vllm.client.engine_metrics import EngineSample


def describe_lack_of_room(
    sample: EngineSample, tokens: int = 0, *, clients: int = 0, are_requests_stuck: bool = False
) -> str:
    """Return why the engine must get no long prompt now, or an empty string.

    Requests that wait for a KV transfer are no reason, because a test of the cache may show why they are stuck.
    `tokens`: the most that the prompt may have. `clients`: their requests at the API server.
    `are_requests_stuck`: earlier samples have shown that later requests overtake the waiting ones.
    """
    if clients and not sample.has_metrics:
        return "the engine has requests, and no metrics show whether it has room"
    if sample.cache_usage >= FULL_CACHE:
        return "the engine's KV cache is nearly full"
    if sample.cache_usage > 0 and tokens > (1 - sample.cache_usage) * sample.cache_tokens:
        return "the prompt may not fit into the engine's free blocks"
    if sample.has_waiting_reasons:
        has_queue = sample.waiting > sample.deferred
    else:
        # An engine that computes nothing and has free blocks lacks no capacity.
        has_queue = sample.waiting > 0 and sample.running > 0 and not are_requests_stuck
    return "requests wait in the engine's queue" if has_queue else ""

"""Decide whether an engine has room for a long test prompt. The daemon and `yrnode verify` follow this rule.

vLLM admits requests in their order. So a prompt that does not fit into the free blocks holds up all later ones.
"""

from __future__ import annotations

from yrnode.model.message import Message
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
        return Message(
            "the engine has requests, and no metrics show whether it has room",
            "引擎正在处理请求，且没有指标能表明它是否还有余量",
        )
    if sample.cache_usage >= FULL_CACHE:
        return Message("the engine's KV cache is nearly full", "引擎的 KV cache 即将用满")
    if sample.cache_usage > 0 and tokens > (1 - sample.cache_usage) * sample.cache_tokens:
        return Message("the prompt may not fit into the engine's free blocks", "引擎的空闲块可能容纳不下该提示词")
    if sample.has_waiting_reasons:
        has_queue = sample.waiting > sample.deferred
    else:
        # An engine that computes nothing and has free blocks lacks no capacity.
        has_queue = sample.waiting > 0 and sample.running > 0 and not are_requests_stuck
    return Message("requests wait in the engine's queue", "有请求正在引擎的队列中等待") if has_queue else ""

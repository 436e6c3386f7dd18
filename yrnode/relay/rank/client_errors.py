"""Give a client's mistake on /v1/messages the 400 that vLLM gives it on /v1/chat/completions.

vLLM 0.23 reports every exception of that API as its own fault, which the relay and the client would retry.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

from yrnode.relay.rank.replay import CURRENT
from yrnode.relay.rank.vllm_engine import CURRENT_EXCHANGE

_BAD_REQUEST = 400


def hook_messages_api(state: Any) -> None:
    """`state`: that of vLLM's application. Methods that this release lacks are left out."""
    handler = getattr(state, "anthropic_serving_messages", None)
    classify = getattr(handler, "create_error_response", None)
    for name in ("create_messages", "count_tokens"):
        if classify and hasattr(handler, name):
            setattr(handler, name, partial(_call_handler, classify, getattr(handler, name)))


async def _call_handler(classify: Any, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    is_from_relay = CURRENT_EXCHANGE.get() or CURRENT.get()
    if not is_from_relay:
        return await method(*args, **kwargs)
    try:
        response = await method(*args, **kwargs)
    except json.JSONDecodeError:
        # The model has written invalid arguments for a tool, so another attempt may succeed.
        raise
    except Exception as e:
        response = classify(e)
        if not _is_bad_request(response):
            raise
    if _is_bad_request(response):
        response.error.type = "invalid_request_error"
    return response


def _is_bad_request(response: Any) -> bool:
    return getattr(getattr(response, "error", None), "code", None) == _BAD_REQUEST

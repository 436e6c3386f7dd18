"""Turn the exception for an invalid request into vLLM's own 400 response, before it leaves the API handler.

Otherwise vLLM 0.23 responds to /v1/messages with 500, which the relay and the client would retry. On the other APIs,
the server closes the connection after the 400, when the relay may already have sent another request on it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any

from yrnode.injected.middleware.replay import CURRENT
from yrnode.injected.middleware.vllm_engine import CURRENT_EXCHANGE

_CHAT = "openai_serving_chat"
_MESSAGES = "anthropic_serving_messages"
_METHODS = (
    (_CHAT, "create_chat_completion"),
    ("openai_serving_completion", "create_completion"),
    ("openai_serving_responses", "create_responses"),
    (_MESSAGES, "create_messages"),
    (_MESSAGES, "count_tokens"),
)


def hook_handlers(state: Any) -> None:
    """Wrap vLLM's API handlers, so that they return client errors instead of raising them.

    `state` is `app.state` of vLLM's server. Handlers that this server lacks are skipped.
    """
    for api, name in _METHODS:
        handler = getattr(state, api, None)
        if hasattr(handler, name):
            setattr(handler, name, partial(_call_handler, state, api, getattr(handler, name)))


def describe_client_error(state: Any, error: Exception) -> str:
    """Return vLLM's message in one line, or an empty text if the error is not the client's."""
    response = _create_error_response(state, error)
    return " ".join(response.error.message.split()) if _is_bad_request(response) else ""


async def _call_handler(state: Any, api: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    exchange = CURRENT_EXCHANGE.get()
    replay = CURRENT.get()
    is_from_relay = exchange or replay
    if not is_from_relay:
        return await method(*args, **kwargs)
    try:
        response = await method(*args, **kwargs)
    except Exception as e:
        # After a later error, such as an invalid tool call of the model, another attempt may succeed.
        has_reached_engine = (exchange and exchange.request_ids) or (replay and replay.has_reached_engine)
        response = _create_error_response(state, e)
        if has_reached_engine or not _is_bad_request(response):
            raise
    if api == _MESSAGES and _is_bad_request(response):
        response.error.type = "invalid_request_error"
    return response


def _create_error_response(state: Any, error: Exception) -> Any:
    """Let vLLM build its error response for an exception, or return None if this server cannot.

    vLLM chooses the status by the error's class, and removes memory addresses from its message.
    """
    create = getattr(getattr(state, _CHAT, None), "create_error_response", None)
    return create(error) if create else None


def _is_bad_request(response: Any) -> bool:
    return getattr(getattr(response, "error", None), "code", None) == HTTPStatus.BAD_REQUEST

"""A plug-in of the API server: end a stream with an error if one of its choices fails before its first token.

That is when a failed load or transfer ends it. Before 0.35, vLLM takes such an output for a part of a chunked
prefill, and skips it. So the stream would end as a success, without that choice.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable
from types import ModuleType
from typing import Any

from yrnode.injected.hooks import patch_when_imported, wrap_method

STREAM_METHODS = {
    "vllm.entrypoints.openai.chat_completion.serving": ("OpenAIServingChat", "chat_completion_stream_generator"),
    "vllm.entrypoints.openai.completion.serving": ("OpenAIServingCompletion", "completion_stream_generator"),
}
"""By module: the class and the method that turn the outputs of a request into events."""


@functools.cache
def register() -> None:
    for name in STREAM_METHODS:
        patch_when_imported(name, _patch_server)


def _patch_server(module: ModuleType) -> None:
    class_name, method = STREAM_METHODS[module.__name__]
    server_class = getattr(module, class_name)
    signature = inspect.signature(getattr(server_class, method))
    # An unknown release then gets a warning here, instead of an error in each request.
    if "result_generator" not in signature.parameters or not hasattr(server_class, "_raise_if_error"):
        raise TypeError(f"{method} is not as expected")

    def stream(create: Callable[..., Any], server: Any, *args: Any, **kwargs: Any) -> Any:
        call = signature.bind(server, *args, **kwargs)
        call.arguments["result_generator"] = _raise_at_errors(server, call.arguments["result_generator"])
        return create(*call.args, **call.kwargs)

    wrap_method(server_class, method, stream)


async def _raise_at_errors(server: Any, results: AsyncIterator[Any]) -> AsyncIterator[Any]:
    async for item in results:
        # The completions API pairs each result with the index of its prompt.
        result = item[1] if isinstance(item, tuple) else item
        for output in result.outputs:
            server._raise_if_error(output.finish_reason, result.request_id)
        yield item

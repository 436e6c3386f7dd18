"""A plug-in of vLLM's engine: advance the structured-output grammar of a resumed request past its earlier tokens."""

from __future__ import annotations

import functools
import inspect
import sys
from concurrent.futures import Future
from typing import Any

from yrnode.injected.middleware import switch

EARLIER_COUNT = "yrnode_earlier_tokens"


def _find_manager() -> Any:
    """Return vLLM's `StructuredOutputManager` class, or None if vLLM has not imported it.

    An import here would change the order in which vLLM and its platform patch each other.
    """
    return getattr(sys.modules.get("vllm.v1.structured_output"), "StructuredOutputManager", None)


def is_registered() -> bool:
    return hasattr(_find_manager(), EARLIER_COUNT)


def register() -> None:
    manager = _find_manager()
    initialize = inspect.getattr_static(manager, "grammar_init", None)
    if not inspect.isfunction(initialize) or is_registered():
        return

    @functools.wraps(initialize)
    def initialize_and_advance(*args: Any, **kwargs: Any) -> Any:
        result = initialize(*args, **kwargs)
        with switch.turning_off_at_errors():
            _advance_when_compiled(*args[:2])
        return result

    manager.grammar_init = initialize_and_advance
    setattr(manager, EARLIER_COUNT, True)


def _advance_when_compiled(manager: Any, request: Any) -> None:
    earlier = (request.sampling_params.extra_args or {}).get(EARLIER_COUNT)
    # A client cannot write a mapping into these arguments.
    if not isinstance(earlier, dict):
        return
    compiling = request.structured_output_request._grammar

    def advance() -> Any:
        grammar = compiling.result() if isinstance(compiling, Future) else compiling
        with switch.turning_off_at_errors():
            _advance(grammar, manager, request, earlier["count"])
        return grammar

    request.structured_output_request.grammar = manager.executor.submit(advance)


def _advance(grammar: Any, manager: Any, request: Any, count: int) -> None:
    seen = request.prompt_token_ids[:-count]
    state = request.structured_output_request
    reasoner = manager._get_reasoner(request) if hasattr(manager, "_get_reasoner") else manager.reasoner
    skips_reasoning = reasoner is not None and not manager.enable_in_reasoning
    if skips_reasoning and state.reasoning_ended is None:
        state.reasoning_ended = reasoner.is_reasoning_end(seen)
    for token in request.prompt_token_ids[-count:]:
        if skips_reasoning and not state.reasoning_ended:
            seen.append(token)
            end = reasoner.find_reasoning_end([token]) if hasattr(reasoner, "find_reasoning_end") else None
            state.reasoning_ended = end.offset == 0 if end else reasoner.is_reasoning_end_streaming(seen, [token])
            # The beginning of a tool call ends the reasoning too, and belongs to the grammar.
            if not getattr(end, "implicit", False):
                continue
        if not grammar.accept_tokens(request.request_id, [token]):
            raise ValueError("an earlier token does not fit the grammar")

"""Resume a stream: append its earlier tokens to the prompt, and replay them through the detokenizer and parsers.

The API server keeps the original request, so token counts, stop strings and split characters stay right.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from contextvars import ContextVar
from typing import Any

from yrnode.injected.middleware import grammar, preemption, sampling, switch
from yrnode.injected.middleware.journal import StreamJournal
from yrnode.injected.middleware.vllm_engine import CACHE_COUNTS, remove_stop_conditions

_TURNED_OFF = "resumption has failed on this rank"
_NOT_RESUMABLE = "the rank cannot resume a request with these parameters"


class Replay:
    """Records the steps of one relayed stream, and first replays its earlier steps if it is being resumed."""

    def __init__(
        self, engine: Any, journal: StreamJournal, describe_client_error: Callable[[Exception], str]
    ) -> None:
        self.journal = journal
        self.has_reached_engine = False
        self._engine = engine
        self._describe_client_error = describe_client_error
        self._outputs: list[Any] = []
        self._stop_strings: list[str] = []

    def check_params(self, params: Any, *, moves_grammar: bool) -> None:
        """Turn off the marks of a stream that could not be resumed with these sampling parameters."""
        journal = self.journal
        if not journal.is_marked:
            return
        journal.is_marked = sampling.can_resume(params) and (moves_grammar or not params.structured_outputs)
        if journal.earlier_tokens and not journal.is_marked:
            # A rank with another release or other settings has begun the stream.
            journal.refusal = _NOT_RESUMABLE

    def extend_request(self, request: Any) -> Any:
        """Return the engine's request with the earlier tokens added to its prompt.

        If this rank cannot continue the stream, set the journal's refusal and return the request unchanged.
        """
        journal = self.journal
        tokens = journal.earlier_tokens
        self._stop_strings = getattr(request.sampling_params, "stop", None) or []
        if journal.is_marked and journal.has_origin:
            journal.set_prompt(request.prompt_token_ids)
        if tokens and not journal.refusal and not self._fits(request):
            journal.refusal = "the earlier tokens do not fit the model"
        if journal.refusal or not tokens:
            return request
        request = copy.copy(request)
        _extend_prompt(request, tokens)
        request.sampling_params = params = copy.copy(request.sampling_params)
        params.extra_args = {**(params.extra_args or {}), grammar.EARLIER_COUNT: {"count": len(tokens)}}
        state = self._engine.output_processor.request_states[request.request_id]
        # vLLM 0.18 exits if more tokens come from its cache than the prompt has.
        state.prompt_len += len(tokens)
        if not journal.is_marked:
            remove_stop_conditions(params)
            return request
        params.max_tokens -= len(tokens)
        params.min_tokens = max(0, params.min_tokens - len(tokens))
        for step in journal.earlier_steps:
            state.detokenizer.update(step, False)
            self._outputs.append(state.make_request_output(step, None, None, None))
        return request

    def record_new_prompt(self, request: Any) -> None:
        """Record the checksum of a new stream's prompt.

        It takes milliseconds for a long prompt, so this runs when the engine already has the request.
        """
        if self.journal.is_marked and not self.journal.has_origin:
            with switch.turning_off_at_errors():
                self.journal.set_prompt(request.prompt_token_ids)

    def _fits(self, request: Any) -> bool:
        tokens = self.journal.earlier_tokens
        model = self._engine.model_config
        size = model.get_vocab_size()
        return (
            all(type(token) is int and 0 <= token < size for token in tokens)
            and len(request.prompt_token_ids) + len(tokens) < model.max_model_len
            and (len(tokens) < request.sampling_params.max_tokens or not self.journal.is_marked)
        )

    async def follow(self, outputs: AsyncGenerator[Any, None]) -> AsyncIterator[Any]:
        """Yield the replayed outputs of the earlier steps, and then the engine's, which the journal records."""
        try:
            async with aclosing(outputs):
                async for output in outputs:
                    if self._outputs:
                        for replayed in self._take_earlier_outputs(output):
                            yield replayed
                            # A long replay must not stall the other streams.
                            await asyncio.sleep(0)
                    # A context manager would cost more than the recording.
                    try:
                        self._record(output)
                    except Exception as e:
                        switch.turn_off(e)
                    yield output
        except Exception as e:
            if not (self.has_reached_engine or self.journal.earlier_tokens):
                self.journal.client_error = self._describe_client_error(e)
            # vLLM then closes its open block, with events that no replay would give.
            self.journal.is_finished = True
            if not self.journal.refusal:
                raise

    def _take_earlier_outputs(self, first: Any) -> list[Any]:
        """Return them with the cache counts of the engine's first output, because vLLM's `usage` has the earliest."""
        if switch.is_off():
            self.journal.refusal = _TURNED_OFF
        earlier, self._outputs = self._outputs, []
        outputs = [output for output in earlier if output]
        with switch.turning_off_at_errors():
            for output in outputs:
                _copy_cache_counts(first, output)
        return outputs

    def _record(self, output: Any) -> None:
        journal = self.journal
        if journal.earlier_tokens:
            _copy_cache_counts(output, output)
        for step in output.outputs:
            # vLLM reports a preemption like a stop string of the client.
            is_preempted = step.stop_reason == preemption.STOP_REASON and step.stop_reason not in self._stop_strings
            journal.add_step(step.token_ids, "abort" if is_preempted else step.finish_reason)


def _extend_prompt(request: Any, tokens: list[int]) -> None:
    """Append the tokens to the request's prompt.

    A chat with embeddings also needs a row for each new position, and an entry in its mask of the positions that use
    token IDs.
    """
    request.prompt_token_ids = request.prompt_token_ids + tokens
    if (embeddings := request.prompt_embeds) is not None:
        request.prompt_embeds = embeddings.new_zeros((len(request.prompt_token_ids), embeddings.shape[1]))
        request.prompt_embeds[: len(embeddings)] = embeddings
        request.prompt_is_token_ids = request.prompt_is_token_ids + [True] * len(tokens)


def _copy_cache_counts(source: Any, output: Any) -> None:
    """Give an output the source's counts of cached tokens, capped at the length of the client's prompt.

    The engine counts the earlier tokens as a part of the prompt, but the client does not.
    """
    left = len(output.prompt_token_ids)
    for name in CACHE_COUNTS:
        if count := getattr(source, name, None):
            setattr(output, name, min(count, left))
            left -= min(count, left)


CURRENT: ContextVar[Replay | None] = ContextVar("replay", default=None)


def hook_engine(engine: Any) -> None:
    """Wrap vLLM's engine client, so that each request passes through its `Replay`, if it has one."""
    generate = engine.generate
    submit = engine.engine_core.add_request_async
    # Ray starts engines without the plug-in.
    moves_grammar = grammar.is_registered() and engine.vllm_config.parallel_config.data_parallel_backend != "ray"

    def generate_with_replay(*args: Any, **kwargs: Any) -> Any:
        outputs = generate(*args, **kwargs)
        if (replay := CURRENT.get()) is None:
            return outputs
        with switch.turning_off_at_errors():
            replay.check_params(kwargs.get("sampling_params") or args[1], moves_grammar=moves_grammar)
        return replay.follow(outputs)

    async def submit_with_replay(request: Any, *args: Any, **kwargs: Any) -> Any:
        if replay := CURRENT.get():
            replay.has_reached_engine = True
            try:
                request = replay.extend_request(request)
            except Exception as e:
                switch.turn_off(e)
                replay.journal.refusal = _TURNED_OFF if replay.journal.earlier_tokens else ""
            if replay.journal.refusal:
                await engine.abort(request.request_id, internal=True)
                raise ValueError(replay.journal.refusal)
        result = await submit(request, *args, **kwargs)
        if replay:
            replay.record_new_prompt(request)
        return result

    engine.generate = generate_with_replay
    engine.engine_core.add_request_async = submit_with_replay

"""Add step marks to the events of a stream, and leave out the events that the client already has from another rank.

A step mark is `[CHECKSUM, STEPS, FIELD...]`: the checksum of all events so far, the tokens of each step since the
last mark, and the JSON fields with new random values, such as IDs and times. A replay gives its Nth random value the
Nth earlier one. The first mark is `[CHECKSUM, STEPS, ORIGIN, FIELD...]`, where ORIGIN identifies the weights and the
prompt. Each mark ends with the number of completion tokens so far, which ranks ignore.
"""

from __future__ import annotations

import json
import os
import re
import zlib
from collections.abc import Sequence
from typing import Any

from yrnode.injected.middleware import marks, switch
from yrnode.injected.middleware.handoffs import hash_prompt
from yrnode.injected.middleware.outline import ARRAY
from yrnode.injected.middleware.token_meter import TokenMeter

_RANDOM_FIELD = re.compile(
    rb'("(?:(?:id|item_id|call_id|signature|system_fingerprint)": ?"[^"]*"|created(?:_at)?": ?\d+))'
)
_CACHE_COUNTS = re.compile(rb', ?"prompt_tokens_details": ?\{(?:[^{}]|\{[^{}]*\})*\}|"usage": ?\{"input_tokens".*')
"""Matches the parts of `usage` that depend on the rank's cache. Anthropic's `input_tokens` is one of them."""
_STEP_MARK = marks.format_mark(b"[%d,[%s]%s%s]")
_NOT_REPLAYED = ("logprobs", "prompt_logprobs", "echo", "use_beam_search", "prompt_embeds")
_STORE_VARIABLE = "VLLM_ENABLE_RESPONSES_API_STORE"
_DIFFERS = "the rank turns the same tokens into another answer"


def _get_value(field: bytes) -> bytes:
    """Return the value of a JSON field. vllm-ascend rewrites some events, with a space after each colon."""
    return field.partition(b":")[2].lstrip()


class RandomValues:
    """Replaces the IDs, signatures and times of a resumed stream with those that the client already has.

    The Nth distinct value of the new stream becomes the Nth one of the earlier stream.
    """

    def __init__(self, earlier: list[list[Any]]) -> None:
        self.unmarked: list[str] = []
        """The JSON fields with new random values, which the next mark must record."""
        text = ",".join(item for mark in earlier for item in mark if isinstance(item, str))
        values = (_get_value(field) for field in _RANDOM_FIELD.findall(text.encode()))
        self._earlier = iter(dict.fromkeys(values))
        self._for_client: dict[bytes, bytes] = {}
        self._last_span = self._last_span_for_client = self._last_span_without_values = b""

    def translate(self, event: bytes) -> tuple[bytes, bytes]:
        """Return two forms of the event: with the client's random values, and with none, for the checksum.

        Most events only repeat the span from the first to the last random field of the previous one. Replacing that
        costs a fraction of a search for all fields. Times and fingerprints never come without an ID.
        """
        fixed_text = event.replace(self._last_span, self._last_span_without_values, 1)
        if fixed_text.find(b'id":') >= 0 or fixed_text.find(b'"signature"') >= 0:
            self._read_span(event)
            fixed_text = event.replace(self._last_span, self._last_span_without_values, 1)
        if self._last_span_for_client != self._last_span:
            event = event.replace(self._last_span, self._last_span_for_client, 1)
        return event, fixed_text

    def _read_span(self, event: bytes) -> None:
        span = b"".join(_RANDOM_FIELD.split(event)[1:-1])
        self._last_span = span
        self._last_span_for_client = _RANDOM_FIELD.sub(lambda found: self._translate_field(found[0]), span)
        self._last_span_without_values = _RANDOM_FIELD.sub(b"", span)

    def _translate_field(self, field: bytes) -> bytes:
        value = _get_value(field)
        if value not in self._for_client:
            earlier = next(self._earlier, None)
            self._for_client[value] = earlier or value
            if earlier is None:
                self.unmarked.append(field.decode())
        return field.removesuffix(value) + self._for_client[value]


class StreamJournal:
    """The resumption state of one stream in a rank: its earlier and new steps, and the checksum of its events."""

    def __init__(self, earlier: list[list[Any]], *, is_marked: bool) -> None:
        self.is_marked = is_marked
        self.earlier_steps: list[list[int]] = [step for mark in earlier for step in mark[1]]
        self.earlier_tokens = [token for step in self.earlier_steps for token in step]
        self.is_handed_off = False
        """Whether the request came through a handoff. Only decode ranks of `kind: relay` can then continue it."""
        self.refusal = ""
        """Why this rank cannot continue the stream, or an empty string."""
        self.client_error = ""
        """Why vLLM has rejected the request before the engine got it, in one line."""
        self.meter: TokenMeter | None = None
        self.asks_for_usage_field = False
        self.is_aborted = False
        self.has_generation_error = False
        self.is_finished = False
        """Whether the engine has produced its last step. The remaining events then share the mark `end`."""
        self._origin: list[int] = earlier[0][2] if earlier else []
        self._values = RandomValues(earlier)
        self._earlier_count = len(earlier)
        self._earlier_checksum = earlier[-1][0] if earlier else 0
        self._count = 0
        self._checksum = 0
        self._steps: list[bytes] = []
        self._has_announced_marks = False
        self._has_prompt = False
        self._has_failed = False

    @property
    def has_origin(self) -> bool:
        """Whether the checksums of the weights and the prompt are set, from an earlier rank or by `set_prompt`."""
        return bool(self._origin)

    @property
    def mark_count(self) -> int:
        """The number of step marks that this rank has produced or replayed for the stream."""
        return self._count

    def set_prompt(self, tokens: Sequence[int]) -> None:
        self._has_prompt = True
        # The second form is nine times slower. But the previous release computes it, and refuses any other.
        prompt = hash_prompt(tokens) if self.is_handed_off else repr(tokens)
        origin = [switch.read_identity()[1], zlib.crc32(prompt.encode())]
        if self._origin not in ([], origin):
            self.refusal = f"the model's {'template has' if origin[0] == self._origin[0] else 'weights have'} changed"
        self._origin = origin

    def add_step(self, tokens: Sequence[int], finish_reason: str | None) -> None:
        """Record the tokens of one engine step for the next mark. Call this before the step's events are sent."""
        if self._count < self._earlier_count and self.is_marked:
            self.refusal = _DIFFERS
        self._steps.append(b"[%d]" % tokens[0] if len(tokens) == 1 else b"%a" % list(tokens))
        if finish_reason is not None:
            self.is_finished = True
            self.has_generation_error |= finish_reason == "error"
            self.is_aborted |= finish_reason == "abort"

    def begin(self) -> bytes:
        self._has_announced_marks = self.is_marked
        return marks.format_mark(marks.BEGIN if self.is_marked else marks.PLAIN, switch.read_identity()[0].encode())

    def mark(self, event: bytes) -> bytes:
        """Return the bytes to send for an event: usually the event and its mark, and nothing for a replayed event."""
        if self.refusal:
            return marks.format_mark(marks.REFUSE, self.refusal.encode())
        if self.client_error:
            return marks.format_mark(marks.INVALID, self.client_error.encode(errors="replace"))
        if self.is_aborted:
            return b""
        if self.has_generation_error:
            return marks.format_mark(marks.FAIL) + event
        if not self.is_marked:
            # A stream of /v1/responses begins before its grammar is known.
            return self.begin() + event if self._has_announced_marks else event
        if self._has_failed or not event.startswith(marks.EVENTS):
            return event
        event, fixed_text = self._values.translate(event)
        if event.startswith(marks.CLOSING_EVENTS):
            return self._mark_end(event)
        if self.is_finished:
            return event
        if not self._has_prompt:
            # /v1/responses sends two events before the engine has the request. The first mark covers them.
            return b"" if self._earlier_count else event
        return self._mark_step(event, fixed_text)

    def _mark_end(self, event: bytes) -> bytes:
        self._has_failed = marks.is_server_error(event) or self._count < self._earlier_count
        return event if self._has_failed else marks.format_mark(marks.END) + event

    def _mark_step(self, event: bytes, fixed_text: bytes) -> bytes:
        if fixed_text.find(b'_tokens"') >= 0:
            fixed_text = _CACHE_COUNTS.sub(b"", fixed_text)
        self._count += 1
        self._checksum = zlib.crc32(fixed_text, self._checksum)
        if self._count <= self._earlier_count:
            if self._count == self._earlier_count and self._checksum != self._earlier_checksum:
                self.refusal = _DIFFERS
            return b""
        details = self._take_details() if self._values.unmarked or self._count == 1 else b""
        count = self.meter.take_step_count() if self.meter else b""
        mark = _STEP_MARK % (self._checksum, b",".join(self._steps), details, count)
        self._steps.clear()
        return event + mark

    def _take_details(self) -> bytes:
        """Return the items of a mark that follow its steps, each after a comma."""
        items: list[object] = [self._origin] if self._count == 1 else []
        items += self._values.unmarked
        self._values.unmarked.clear()
        return "".join(f",{json.dumps(item)}" for item in items).encode()


def take_ticket(body: Any, api: str = marks.COMPLETIONS) -> StreamJournal | None:
    """Remove the relay's ticket from a request body, so that vLLM never logs it, and return the stream's journal.

    Return None if the body has no ticket that this rank can use.
    """
    try:
        version, *earlier = json.loads(body[marks.ARGUMENTS].pop(marks.TICKET))
        if version != marks.VERSION or switch.is_off() or switch.is_off(api):
            return None
        can_replay = _can_replay_response(body) if api == marks.RESPONSES else _can_replay(body)
        journal = StreamJournal(earlier, is_marked=can_replay and bool(body.get("stream")))
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        return None
    body[marks.ARGUMENTS].pop(marks.GUARD, None)
    journal.asks_for_usage_field = marks.USAGE_FIELD in body[marks.ARGUMENTS]
    return journal


def _can_replay(body: dict[str, Any]) -> bool:
    prompt = body.get("prompt")
    is_batch = isinstance(prompt, ARRAY) and len(prompt) > 1 and not isinstance(prompt[0], int)
    is_simple = all(body.get(key) is None or body[key] is False for key in _NOT_REPLAYED)
    return body.get("n") in (None, 1) and is_simple and not is_batch


def _can_replay_response(body: dict[str, Any]) -> bool:
    """Return whether a stream of /v1/responses can be resumed from its tokens alone.

    The tokens restore neither a stored conversation nor the results of tools that the server has called.
    """
    is_stored = int(os.environ.get(_STORE_VARIABLE, "0")) and body.get("store", True)
    has_server_tools = any(tool.get("type") in marks.SERVER_TOOLS for tool in body.get("tools") or ())
    has_logprobs = "message.output_text.logprobs" in (body.get("include") or ())
    return not (is_stored or body.get("previous_response_id") or has_server_tools or has_logprobs)

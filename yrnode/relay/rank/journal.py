"""Mark the events of one stream, and leave out those that its client has from an earlier rank.

A step mark is `[CHECKSUM, STEPS]`: of all events so far, and the tokens of each step since the last mark. The first
one also has the origin of the answer, and its ID.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Sequence
from typing import Any

from yrnode.relay.rank import marks, switch

_HEAD = re.compile(rb'^data: \{"id": ?"(?:[^"\\]|\\.)*",(?: ?"object": ?"[^"]*",)? ?"created": ?\d+')
_VARYING = re.compile(rb'"(?:id|system_fingerprint)": ?"[^"]*"|"created": ?\d+')
_NOT_REPLAYED = ("logprobs", "prompt_logprobs", "echo", "use_beam_search", "prompt_embeds")
_DIFFERS = "the rank turns the same tokens into another answer"


class StreamJournal:
    def __init__(self, earlier: list[list[Any]], *, is_marked: bool) -> None:
        self.is_marked = is_marked
        self.earlier_steps: list[list[int]] = [step for mark in earlier for step in mark[1]]
        self.earlier_tokens = [token for step in self.earlier_steps for token in step]
        self.refusal = ""
        self.is_aborted = False
        self._origin: list[int] = earlier[0][2] if earlier else []
        self._head: str = earlier[0][3] if earlier else ""
        self._earlier_count = len(earlier)
        self._earlier_checksum = earlier[-1][0] if earlier else 0
        self._count = 0
        self._checksum = 0
        self._steps: list[list[int]] = []
        self._is_finished = False
        self._has_failed = False

    def set_prompt(self, tokens: Sequence[int]) -> None:
        origin = [switch.read_identity()[1], zlib.crc32(repr(tokens).encode())]
        if self._origin not in ([], origin):
            self.refusal = f"the model's {'template has' if origin[0] == self._origin[0] else 'weights have'} changed"
        self._origin = origin

    def add_step(self, tokens: Sequence[int], finish_reason: str | None) -> None:
        """Call this before the events of a new step."""
        if self._count < self._earlier_count and self.is_marked:
            self.refusal = _DIFFERS
        self._steps.append(list(tokens))
        self._is_finished = finish_reason is not None
        self._has_failed |= finish_reason == "error"
        self.is_aborted |= finish_reason == "abort"

    def begin(self) -> bytes:
        return marks.format_mark(marks.BEGIN if self.is_marked else marks.PLAIN, switch.read_identity()[0].encode())

    def mark(self, event: bytes) -> bytes:
        """Return what is sent in its place. The events of the last step get one mark together."""
        self._has_failed |= marks.is_server_error(event)
        if self.refusal:
            return marks.format_mark(marks.REFUSE, self.refusal.encode())
        if self.is_aborted:
            return b""
        if self._has_failed or not self.is_marked:
            return event
        if self._earlier_count:
            event = _HEAD.sub(lambda _: self._head.encode(), event)
        if event.startswith(marks.DONE):
            return marks.format_mark(marks.END) + event if self._count >= self._earlier_count else b""
        return event if self._is_finished or not event.startswith(b"data:") else self._count_event(event)

    def _count_event(self, event: bytes) -> bytes:
        self._count += 1
        self._checksum = zlib.crc32(_VARYING.sub(b"", event), self._checksum)
        if self._count == self._earlier_count and self._checksum != self._earlier_checksum:
            self.refusal = _DIFFERS
        if self._count <= self._earlier_count:
            return b""
        mark: list[object] = [self._checksum, self._steps]
        if self._count == 1:
            mark += [self._origin, head[0].decode() if (head := _HEAD.match(event)) else ""]
        self._steps = []
        return event + marks.format_mark(json.dumps(mark, separators=(",", ":")).encode())


def take_ticket(body: Any) -> StreamJournal | None:
    """Remove the ticket from a request, so that vLLM never logs it. None if it has none that this rank can use."""
    try:
        version, *earlier = json.loads(body[marks.ARGUMENTS].pop(marks.TICKET))
        if version != marks.VERSION or switch.is_off():
            return None
        journal = StreamJournal(earlier, is_marked=_can_replay(body))
    except (ValueError, TypeError, LookupError, AttributeError):
        return None
    body[marks.ARGUMENTS].pop(marks.GUARD, None)
    return journal


def _can_replay(body: dict[str, Any]) -> bool:
    prompt = body.get("prompt")
    is_batch = isinstance(prompt, list) and len(prompt) > 1 and not isinstance(prompt[0], int)
    is_simple = all(body.get(key) is None or body[key] is False for key in _NOT_REPLAYED)
    return bool(body.get("stream")) and body.get("n") in (None, 1) and is_simple and not is_batch

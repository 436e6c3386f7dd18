"""The bodies and events of one reply, in the form of each API."""

from __future__ import annotations

import json
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

Json = dict[str, Any]
DONE = b"data: [DONE]\n\n"


def build_error_body(message: str, kind: str, code: int, param: str | None = None) -> Json:
    return {"error": {"message": message, "type": kind, "param": param, "code": code}}


def _format_data(data: Json) -> bytes:
    return f"data: {json.dumps(data)}\n\n".encode()


def _format_named(name: str, **fields: Any) -> bytes:
    return f"event: {name}\n".encode() + _format_data({"type": name, **fields})


class ReplyFormat(ABC):
    """Builds the body or the stream events of one response, in the form of one API.

    With `has_reasoning`, all text is reasoning, as in a short response of a reasoning model.
    """

    api = "/completions"
    id_prefix = "chatcmpl-"

    def __init__(self, request: Json, prompt_tokens: int, has_reasoning: bool) -> None:
        self.request_id = self.id_prefix + uuid.uuid4().hex
        self._request = request
        self._prompt_tokens = prompt_tokens
        self._has_reasoning = has_reasoning
        self._created = int(time.time())

    @abstractmethod
    def build_response(self, text: str, reason: str, count: int) -> Json:
        """Return the body of a response without streaming. `count` is the number of its tokens."""

    def format_beginning(self) -> Iterator[bytes]:
        yield from ()

    @abstractmethod
    def format_step(self, text: str, reason: str | None) -> bytes: ...

    @abstractmethod
    def format_end(self, text: str, reason: str, count: int) -> Iterator[bytes]: ...

    @abstractmethod
    def format_failure(self, message: str) -> Iterator[bytes]: ...


class TextReply(ReplyFormat):
    id_prefix = "cmpl-"
    _response_kind = _chunk_kind = "text_completion"

    def build_response(self, text: str, reason: str, count: int) -> Json:
        choice = {"index": 0, **self._wrap_text(text), "logprobs": None, "finish_reason": reason, "stop_reason": None}
        return self._build(self._response_kind, [choice], count)

    def format_step(self, text: str, reason: str | None) -> bytes:
        choice = {"index": 0, **self._wrap_delta(text), "logprobs": None, "finish_reason": reason}
        return _format_data(self._build(self._chunk_kind, [choice]))

    def format_end(self, text: str, reason: str, count: int) -> Iterator[bytes]:
        if (self._request.get("stream_options") or {}).get("include_usage"):
            yield _format_data(self._build(self._chunk_kind, [], count))
        yield DONE

    def format_failure(self, message: str) -> Iterator[bytes]:
        yield _format_data(build_error_body(message, "InternalServerError", 500))
        yield DONE

    def _wrap_text(self, text: str) -> Json:
        return {"text": text}

    def _wrap_delta(self, text: str) -> Json:
        return {"text": text}

    def _build(self, kind: str, choices: list[Json], count: int | None = None) -> Json:
        reply = {"id": self.request_id, "created": self._created, "model": self._request["model"], "choices": choices}
        reply["object"] = kind
        if count is not None:
            total = self._prompt_tokens + count
            reply["usage"] = {"prompt_tokens": self._prompt_tokens, "completion_tokens": count, "total_tokens": total}
        return reply


class ChatReply(TextReply):
    id_prefix = "chatcmpl-"
    _response_kind = "chat.completion"
    _chunk_kind = "chat.completion.chunk"

    def _wrap_text(self, text: str) -> Json:
        content = {"content": None, "reasoning_content": text} if self._has_reasoning else {"content": text}
        return {"message": {"role": "assistant", **content}}

    def _wrap_delta(self, text: str) -> Json:
        return {"delta": {"reasoning_content" if self._has_reasoning else "content": text}}


class MessagesReply(ReplyFormat):
    """A response in the form of Anthropic's Messages API, with one content block."""

    api = "/messages"

    def build_response(self, text: str, reason: str, count: int) -> Json:
        signature = {"signature": uuid.uuid4().hex} if self._has_reasoning else {}
        block = {"type": self._kind, self._kind: text, **signature}
        return self._build([block], count) | {"stop_reason": "max_tokens" if reason == "length" else "end_turn"}

    def format_beginning(self) -> Iterator[bytes]:
        yield _format_named("message_start", message=self._build([], 0))
        yield _format_named("content_block_start", index=0, content_block={"type": self._kind, self._kind: ""})

    def format_step(self, text: str, reason: str | None) -> bytes:
        return self._format_delta(self._kind, text)

    def format_end(self, text: str, reason: str, count: int) -> Iterator[bytes]:
        whole = self.build_response(text, reason, count)
        if self._has_reasoning:
            yield self._format_delta("signature", whole["content"][0]["signature"])
        yield _format_named("content_block_stop", index=0)
        yield _format_named("message_delta", delta={"stop_reason": whole["stop_reason"]}, usage=whole["usage"])
        yield _format_named("message_stop")

    def format_failure(self, message: str) -> Iterator[bytes]:
        yield _format_named("content_block_stop", index=0)
        yield _format_named("error", error={"type": "internal_error", "message": message})

    @property
    def _kind(self) -> str:
        return "thinking" if self._has_reasoning else "text"

    def _format_delta(self, kind: str, text: str) -> bytes:
        return _format_named("content_block_delta", index=0, delta={"type": f"{kind}_delta", kind: text})

    def _build(self, content: list[Json], count: int) -> Json:
        message = {"id": self.request_id, "type": "message", "role": "assistant", "model": self._request["model"]}
        return {**message, "content": content, "usage": {"input_tokens": self._prompt_tokens, "output_tokens": count}}


class ResponsesReply(ReplyFormat):
    """A response in the form of OpenAI's Responses API, with one item."""

    api = "/responses"
    id_prefix = "resp_"

    def __init__(self, request: Json, prompt_tokens: int, has_reasoning: bool) -> None:
        super().__init__(request, prompt_tokens, has_reasoning)
        self._kind = "reasoning_text" if has_reasoning else "output_text"
        self._place = {"item_id": f"msg_{uuid.uuid4().hex}", "output_index": 0, "content_index": 0}
        self._sequence_number = -1

    def build_response(self, text: str, reason: str, count: int) -> Json:
        item = self._build_item([{"type": self._kind, "text": text}])
        total = self._prompt_tokens + count
        usage = {"input_tokens": self._prompt_tokens, "output_tokens": count, "total_tokens": total}
        return self._build("incomplete" if reason == "length" else "completed", [item]) | {"usage": usage}

    def format_beginning(self) -> Iterator[bytes]:
        yield self._format_event("created", response=self._build("in_progress", []))
        yield self._format_event("in_progress", response=self._build("in_progress", []))
        yield self._format_event("output_item.added", output_index=0, item=self._build_item([]))
        yield self._format_event("content_part.added", **self._place, part={"type": self._kind, "text": ""})

    def format_step(self, text: str, reason: str | None) -> bytes:
        return self._format_event(f"{self._kind}.delta", **self._place, delta=text)

    def format_end(self, text: str, reason: str, count: int) -> Iterator[bytes]:
        whole = self.build_response(text, reason, count)
        yield self._format_event("output_item.done", output_index=0, item=whole["output"][0])
        yield self._format_event(whole["status"], response=whole)

    def format_failure(self, message: str) -> Iterator[bytes]:
        """Yield nothing, because vLLM breaks this stream off without an event."""
        yield from ()

    def _format_event(self, name: str, **fields: Any) -> bytes:
        self._sequence_number += 1
        return _format_named(f"response.{name}", sequence_number=self._sequence_number, **fields)

    def _build_item(self, content: list[Json]) -> Json:
        item = {"id": self._place["item_id"], "content": content}
        if self._has_reasoning:
            return {**item, "type": "reasoning", "summary": []}
        return {**item, "type": "message", "role": "assistant"}

    def _build(self, status: str, output: list[Json]) -> Json:
        response = {"id": self.request_id, "created_at": self._created, "model": self._request["model"]}
        return {**response, "object": "response", "status": status, "output": output}

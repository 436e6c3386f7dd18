"""The kinds of server: for each one, the smallest request that makes its engine compute, and its valid answers.

vLLM derives a server's routes from the model, so its flags do not show the kind. A route that does not fit answers
404 or 501 before the engine gets the request, and so `completion.py` can try the rows in turn.
"""

from __future__ import annotations

import io
import math
import wave
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from yrnode.model.message import Message

SAMPLE_RATE = 16_000


class InvalidAnswer(Exception):
    """The answer has the expected form, but no working engine gives it. The message describes it."""


@dataclass(frozen=True)
class ServerKind:
    """A kind of model server, with its test request.

    `build_fields(text)`: the request without the model's name. One with a `file` is sent as a form.

    `describe_answer(body)` raises InvalidAnswer, or one of `FORM_ERRORS` if the body has another form.
    `generates`: it continues a text, so it takes the fields of a completion and uses the KV cache.
    """

    name: str
    path: str
    build_fields: Callable[[str], dict[str, Any]]
    describe_answer: Callable[[Any], str]
    generates: bool = False


FORM_ERRORS = (LookupError, TypeError, ValueError, AttributeError, OverflowError, RecursionError)


def _describe_tokens(body: Any, min_tokens: int = 1) -> str:
    """Describe a response with tokens. The text proves nothing, because that of one token may be empty."""
    finish_reason = body["choices"][0]["finish_reason"]
    tokens = int(body["usage"]["completion_tokens"])
    if finish_reason not in ("length", "stop", "tool_calls") or tokens < min_tokens:
        raise InvalidAnswer(
            Message("finish_reason {}, {} tokens", "finish_reason 为 {}，{} 个 token", finish_reason, tokens)
        )
    return Message("{} token, finish_reason {}", "{} 个 token，finish_reason 为 {}", tokens, finish_reason)


def _describe_numbers(
    items: str, key: str, body: Any, *, may_be_zero: bool = False, may_be_empty: bool = False
) -> str:
    numbers = list(_flatten(body[items][0][key]))
    # With orjson, vLLM writes null for NaN.
    if invalid := sum(number is None or not math.isfinite(number) for number in numbers):
        raise InvalidAnswer(
            Message("{0} of {1} values are not finite", "{1} 个数值中有 {0} 个不是有限值", invalid, len(numbers))
        )
    if not numbers and not may_be_empty:
        raise InvalidAnswer(Message("no values", "没有数值"))
    if not any(numbers) and not may_be_zero:
        raise InvalidAnswer(Message("all {} values are zero", "{} 个数值全为零", len(numbers)))
    return (
        Message("1 finite value", "1 个有限值")
        if len(numbers) == 1
        else Message("{} finite values", "{} 个有限值", len(numbers))
    )


def _flatten(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        for item in value:
            yield from _flatten(item)
    else:
        yield value


def _describe_transcript(body: Any) -> str:
    if not isinstance(body["text"], str):
        raise TypeError
    return Message("answered with a text", "返回了文本")


def _create_sound() -> bytes:
    """Return one second of a tone as a WAV file.

    It is always the same, because vLLM keeps each new one in a cache.
    """
    period = b"".join(
        round(3000 * math.sin(math.tau * at / 40)).to_bytes(2, "little", signed=True) for at in range(40)
    )
    file = io.BytesIO()
    with wave.open(file, "wb") as sound:
        sound.setparams((1, 2, SAMPLE_RATE, 0, "NONE", ""))
        sound.writeframes(period * (SAMPLE_RATE // 40))
    return file.getvalue()


def _build_input(text: str) -> dict[str, Any]:
    return {"input": text}


_ONE_TOKEN = {"max_tokens": 1, "temperature": 0}
COMPLETION = ServerKind(
    Message("completion", "补全测试"),
    "/v1/completions",
    lambda text: {"prompt": text, **_ONE_TOKEN},
    _describe_tokens,
    True,
)
CHAT = ServerKind(
    "chat",
    "/v1/chat/completions",
    lambda text: {"messages": [{"role": "user", "content": text}], **_ONE_TOKEN},
    _describe_tokens,
    generates=True,
)
ENCODER = ServerKind("encoder", COMPLETION.path, COMPLETION.build_fields, partial(_describe_tokens, min_tokens=0))
"""It has the routes of a model that generates, so only its flags show it. It returns no token, or a constant one in
earlier releases. The request has no image, because the connector would store the result of each one."""
EMBEDDING = ServerKind("embedding", "/v1/embeddings", _build_input, partial(_describe_numbers, "data", "embedding"))
KINDS = (
    COMPLETION,
    CHAT,
    EMBEDDING,
    ServerKind(
        "score",
        "/v1/score",
        lambda text: {"text_1": "canary", "text_2": text},
        partial(_describe_numbers, "data", "score", may_be_zero=True),
    ),
    # Independent labels can all have the probability 0.
    ServerKind(
        "classification", "/classify", _build_input, partial(_describe_numbers, "data", "probs", may_be_zero=True)
    ),
    # A reward model returns one value for each step of a solution, and the text has none.
    ServerKind(
        "pooling",
        "/pooling",
        _build_input,
        partial(_describe_numbers, "data", "data", may_be_zero=True, may_be_empty=True),
    ),
    # Without a language, Whisper runs a second request to detect it.
    ServerKind(
        "transcription",
        "/v1/audio/transcriptions",
        lambda _: {"file": _create_sound(), "language": "en", "max_completion_tokens": 1},
        _describe_transcript,
    ),
)
"""The kinds in the order in which they are tried. An embedding model also has the routes for scores and pooling."""

"""Hash the beginning of a conversation, which is the same in all its turns."""

from __future__ import annotations

import hashlib
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from yrnode.injected.middleware.outline import ARRAY
from yrnode.relay.protocol.request_record import OPENING_LENGTH

PLAIN_PROMPT_LENGTH = 256
"""How many characters or token IDs are hashed of a prompt in which no chat turns are recognized."""
MAX_SEARCHED_LENGTH = 1 << 17
_INSTRUCTION_ROLES = ("system", "developer")
_MEDIA_KEYS = ("image_url", "video_url", "audio_url", "input_audio", "source")
_ATTRIBUTION = "x-anthropic-billing-header"
"""The prefix of a text that is not hashed.

Claude Code sends such a text with a new value in each request, and vLLM removes it from the prompt.
"""
_FIRST_ANSWER = re.compile(r"[\n>|\uff5c](?:[Aa]ssistant|ASSISTANT)[\n:<|\uff5c]|>model\n|\[/INST\]")
"""Matches the beginning of an assistant's turn in the common chat templates."""


def hash_beginning(fields: Mapping[str, Any], salt: str = "") -> tuple[bytes | None, int]:
    """Return the hash of a conversation, and the checksum of its opening, in a request of any API.

    The hash covers all that precedes the assistant's first turn, and is None without a prompt. Many conversations
    may share an opening, and a shorter prompt has the checksum 0.
    `salt`: that of the key's prefix cache. With another one, the same beginning shares no blocks.
    """
    beginning = "".join(_list_beginning(fields))
    conversation = hashlib.sha256((salt + beginning).encode(errors="replace")).digest() if beginning else None
    prompt = fields.get("prompt")
    opening = (prompt if isinstance(prompt, str) else beginning)[:OPENING_LENGTH]
    if len(opening) < OPENING_LENGTH:
        return conversation, 0
    return conversation, zlib.crc32((_identify_start(fields, salt) + opening).encode(errors="replace"))


def _identify_start(fields: Mapping[str, Any], salt: str) -> str:
    """Return what precedes the opening in the rank's blocks. Tools are only counted, because parsing them is slow."""
    own_salt, tools = fields.get("cache_salt"), fields.get("tools")
    tool_count = len(tools) if isinstance(tools, ARRAY) else 0
    return f"{salt or (own_salt if isinstance(own_salt, str) else '')} {tool_count} "


def is_later_turn(fields: Mapping[str, Any]) -> bool:
    """Return whether the conversation has an earlier response, so that a rank probably has most of it cached."""
    messages = fields.get("messages") or fields.get("input")
    if not isinstance(messages, ARRAY):
        return False
    rest = islice(messages, len(_select_first_turn(messages)), None)
    return any(isinstance(message, dict) and message.get("role") not in _INSTRUCTION_ROLES for message in rest)


def _list_beginning(fields: Mapping[str, Any]) -> Iterator[str]:
    yield from _list_texts(fields.get("system") or fields.get("instructions"))
    messages = fields.get("messages") or fields.get("input")
    if isinstance(messages, ARRAY):
        for message in _select_first_turn(messages):
            yield from _list_texts(message.get("content"))
    elif isinstance(messages, str):
        yield messages
    else:
        yield _cut_prompt(fields.get("prompt"))


def _select_first_turn(messages: Sequence[Any]) -> Sequence[dict[str, Any]]:
    """Select the messages up to the user's last one before the assistant's first response.

    The user's first message is not enough, because agents begin every conversation with the same description of the
    project. A greeting of the assistant before it does not count as a response.
    """
    end = 0
    for number, message in enumerate(messages, start=1):
        if not isinstance(message, dict):
            break
        if message.get("role") == "user":
            end = number
        elif end and message.get("role") not in _INSTRUCTION_ROLES:
            break
    return messages[:end]


def _list_texts(content: object) -> Iterator[str]:
    """Yield the texts and media of a message's content, without their structure.

    Between turns, clients move `cache_control` and change a list into a string.
    """
    for part in content if isinstance(content, ARRAY) else [content]:
        text = part.get("text") if isinstance(part, dict) else part
        if isinstance(text, str) and not text.startswith(_ATTRIBUTION):
            yield text
        elif isinstance(part, dict):
            yield from (_identify_media(part[key]) for key in _MEDIA_KEYS if key in part)


def _identify_media(media: object) -> str:
    source = (media.get("url") or media.get("data")) if isinstance(media, dict) else media
    return source if isinstance(source, str) else ""


def _cut_prompt(prompt: object) -> str:
    """Return the beginning of a completion's prompt: a text, token IDs, or a batch of either."""
    if isinstance(prompt, ARRAY) and prompt and isinstance(prompt[0], str | list):
        prompt = prompt[0]
    if isinstance(prompt, ARRAY):
        return " ".join(str(token) for token in prompt[:PLAIN_PROMPT_LENGTH] if isinstance(token, int))
    if not isinstance(prompt, str):
        return ""
    answer = _FIRST_ANSWER.search(prompt, endpos=MAX_SEARCHED_LENGTH)
    return prompt[: answer.start() if answer else PLAIN_PROMPT_LENGTH]

"""Recognize the events that vLLM also sends for a request that fails before its first token. This module is pure.

After a failed load from the external cache, vLLM 0.23 sends only these, and ends the stream as a success.
"""

from __future__ import annotations

import json
from typing import Any

_OPENING_EVENTS = (b"event: message_start\n", b"event: response.created\n", b"event: response.in_progress\n")


def is_empty_event(event: bytes) -> bool:
    """Return whether vLLM also sends this event for a request that fails before its first token.

    After a failed load from the external cache, vLLM 0.23 sends only such events, and ends the stream as a success.
    An event of an unknown form is not empty, so that it is forwarded.
    """
    if event.startswith(_OPENING_EVENTS):
        return True
    try:
        data = json.loads(event.partition(b"data:")[2])
        if event.startswith(b"event: message_delta\n"):
            return not data["usage"]["output_tokens"]
        return all(map(_has_only_role, data["choices"]))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return False


def _has_only_role(choice: Any) -> bool:
    return not choice.get("finish_reason") and [key for key, value in choice["delta"].items() if value] == ["role"]

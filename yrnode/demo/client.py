"""The demo's own client, which streams from a rank or the relay."""

from __future__ import annotations

import http.client
import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from yrnode.model.errors import CommandFailed
from yrnode.model.text import sanitize_text

MODEL_NAME = "demo"
READ_TIMEOUT_S = 30.0
CHAT_TIMEOUT_S = 300.0
"""How long a chat response may take. A slow CPU needs this long for a prompt of a larger model."""
_MAX_ERROR_BYTES = 400


@dataclass(frozen=True)
class ChatResponse:
    """The text and timing of one chat response. `cached_tokens` counts the prompt tokens that came from a cache."""

    text: str
    prompt_tokens: int
    cached_tokens: int
    first_token_s: float
    longest_pause_s: float


def open_url(request: str | urllib.request.Request, timeout_s: float = READ_TIMEOUT_S) -> Any:
    """Send a request to this machine, whatever proxy the environment names."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=timeout_s)


def stream_events(url: str, body: Mapping[str, Any], timeout_s: float = READ_TIMEOUT_S) -> Iterator[dict[str, Any]]:
    """Send a request for a stream, and yield its events. Raises CommandFailed unless the stream is complete."""
    data = json.dumps({"model": MODEL_NAME, **body, "stream": True}).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})  # noqa: S310
    try:
        with open_url(request, timeout_s) as response:
            for line in response:
                if line.startswith(b"data: [DONE]"):
                    return
                if line.startswith(b"data: "):
                    yield _parse_event(line)
        problem = "its end is missing"
    except urllib.error.HTTPError as e:
        problem = f"HTTP {e.code}: {e.read(_MAX_ERROR_BYTES).decode(errors='replace')}"
    except (OSError, http.client.HTTPException, ValueError) as e:
        problem = str(e)
    raise CommandFailed(f"demo: the stream from {url} failed: {sanitize_text(problem)}")


def _parse_event(line: bytes) -> dict[str, Any]:
    event: dict[str, Any] = json.loads(line.removeprefix(b"data: "))
    if "error" in event:
        raise ValueError(event["error"])
    return event


def request_chat(
    url: str, prompt: str, max_tokens: int, on_text: Callable[[str], object] = str, **fields: Any
) -> ChatResponse:
    """Stream a response without sampling, so that equal requests get equal texts. `on_text` gets each part."""
    body = {
        "messages": [{"role": "user", "content": prompt}],
        "max_tokens": max_tokens,
        "temperature": 0,
        "stream_options": {"include_usage": True},
        **fields,
    }
    parts, times = [], [time.monotonic()]
    usage: dict[str, Any] = {}
    for event in stream_events(f"{url}/v1/chat/completions", body, CHAT_TIMEOUT_S):
        usage = event.get("usage") or usage
        if event["choices"] and (part := event["choices"][0]["delta"].get("content")):
            times.append(time.monotonic())
            parts.append(part)
            on_text(part)
    if not parts:
        raise CommandFailed(f"demo: the response from {url} has no text; use another model, or fewer flags")
    first_token_s, *pauses = (later - earlier for earlier, later in pairwise(times))
    cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
    return ChatResponse(
        "".join(parts), usage["prompt_tokens"], cached_tokens, first_token_s, max(pauses, default=0.0)
    )

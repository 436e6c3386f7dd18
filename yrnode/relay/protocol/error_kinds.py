"""Classify a rank's error by its message. A record has only the kind, because the message may quote the request."""

from __future__ import annotations

import re
from dataclasses import dataclass

MAX_READ_BYTES = 2048
UNKNOWN_PATH = "unknown_path"
MEDIA_DOWNLOAD = "media_download"
ABORTED = "aborted"
"""The kind for a request that a working engine has aborted, as after a failed cache load or KV transfer."""


@dataclass(frozen=True)
class ErrorKind:
    pattern: str
    """A regular expression that is searched for in vLLM's error message."""
    description: str
    flags: tuple[str, ...] = ()
    """The flags of `vllm serve` that decide whether a request gets this error."""


def _require_flag(flag: str, pattern: str = "") -> ErrorKind:
    return ErrorKind(pattern or f"--{flag}", f"the request needs --{flag}, or another value of it", (flag,))


ERROR_KINDS = {
    "unknown_model": ErrorKind(r"[Tt]he model .* does not exist", "the model does not exist"),
    "context_length": ErrorKind(
        r"maximum (context|model) length|max_model_len", "the request exceeds the context length", ("max-model-len",)
    ),
    "tool_calls": ErrorKind(
        r"--enable-auto-tool-choice|--tool-call-parser",
        "tool calls need --enable-auto-tool-choice and --tool-call-parser",
        ("enable-auto-tool-choice", "tool-call-parser"),
    ),
    "reasoning": _require_flag("reasoning-parser"),
    "logprobs": _require_flag("max-logprobs", r"logprobs of \d+, which is greater than max allowed"),
    "logits_processors": _require_flag("logits-processor-pattern"),
    "request_template": _require_flag("trust-request-chat-template"),
    "chat_template": _require_flag("chat-template", r"must provide a chat template"),
    "prompt_embeds": _require_flag("enable-prompt-embeds"),
    "media_embeds": _require_flag("enable-mm-embeds"),
    "media_count": _require_flag("limit-mm-per-prompt", r"--limit-mm-per-prompt|may be provided in one prompt"),
    "local_media": _require_flag("allowed-local-media-path"),
    "media_domain": _require_flag("allowed-media-domains", r"must be from one of the allowed domains"),
    MEDIA_DOWNLOAD: ErrorKind(
        r"Failed to (load|fetch|download)|cannot identify image|url=", "the request's media could not be loaded"
    ),
    UNKNOWN_PATH: ErrorKind(r'"(detail|message)": ?"Not Found"|^404: Not Found', "the path does not exist"),
}
"""The kinds of rejection, by their names in records. The first one that matches counts."""


def classify_rejection(body: bytes) -> str:
    """Return a key of `ERROR_KINDS`, or an empty string for any other error."""
    text = body[:MAX_READ_BYTES].decode(errors="replace")
    return next((name for name, kind in ERROR_KINDS.items() if re.search(kind.pattern, text)), "")

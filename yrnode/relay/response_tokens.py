"""Find the token counts of a request in its response, and in what its rank has reported beside it.

The response's `usage` has priority, so that the record has what the client has seen. The rank's counts
(`injected/middleware/token_meter.py`) fill in what that lacks.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from yrnode.injected.middleware import marks

# Inside a JSON string, the closing quote of these names would be escaped.
_USAGE = b'"usage"'
_PROMPT_TOKENS = re.compile(rb'"(?:prompt|input)_tokens": ?(\d{1,9})\b')
_COMPLETION_TOKENS = re.compile(rb'"(?:completion|output)_tokens": ?(\d{1,9})\b')
_CACHED_TOKENS = re.compile(rb'"(?:cached|cache_read_input)_tokens": ?(\d{1,9})\b')
_CACHE_CREATION_TOKENS = re.compile(rb'"cache_creation_input_tokens": ?(\d{1,9})\b')
_RANK_COUNTS = re.compile(rb"(?:(\d{1,12})|-) (?:(\d{1,12})|-) (?:(\d{1,12})|-)")
_FIELD_NAME = b'"%s"' % marks.USAGE_FIELD.encode()
_FIELD = re.compile(rb', ?%s: ?"([\d -]{5,38})"' % _FIELD_NAME)
_STEP_COUNT = re.compile(rb",(\d{1,12})\]\Z")
_STEP_COUNT_BYTES = 14


class TokenCounts(NamedTuple):
    """The tokens of a request. The cached ones are a part of the prompt's. None means unknown."""

    prompt: int | None = None
    cached: int | None = None
    completion: int | None = None


def remove_counts_field(body: bytes) -> tuple[bytes, bytes]:
    """Return a response without the field that its rank has added, and the field's value, which may be empty."""
    name_at = body.rfind(_FIELD_NAME)
    # A router may have encoded the response again, with a space after each comma.
    found = _FIELD.search(body, name_at - len(b", ")) if name_at > 0 else None
    return (body[: found.start()] + body[found.end() :], found[1]) if found else (body, b"")


def parse_rank_counts(text: bytes, later_steps: bytes | bytearray) -> TokenCounts:
    """Parse a rank's last mark `usage` or its header, and the step marks that have followed it."""
    found = _RANK_COUNTS.match(text)
    if found is None:
        return TokenCounts()
    prompt, cached, completion = (None if count is None else int(count) for count in found.groups())
    if completion is not None and (step := _STEP_COUNT.search(later_steps[-_STEP_COUNT_BYTES:])):
        completion = int(step[1])
    return TokenCounts(prompt, cached, completion)


def combine_counts(reported: TokenCounts, tail: bytes, path: str, *, hides_prefill: bool) -> TokenCounts:
    """Return the counts of a completed request, from its rank's and from the last bytes of a response of any API.

    `hides_prefill`: another router has taken the request through prefill. The response may then call the transferred
    tokens cached.
    """
    _, has_usage, usage = tail.rpartition(_USAGE)
    if not has_usage:
        return reported
    prompt = _find_count(_PROMPT_TOKENS, usage)
    if prompt is None:
        prompt = reported.prompt
    elif path.endswith(marks.MESSAGES):
        # Since vLLM 0.26, `input_tokens` lacks the tokens that were read from the cache or written to it.
        prompt += (_find_count(_CACHED_TOKENS, usage) or 0) + (_find_count(_CACHE_CREATION_TOKENS, usage) or 0)
    completion = _find_count(_COMPLETION_TOKENS, usage)
    # The prompts differ in a beam search, where the engine gets a new one for each step.
    cached = reported.cached if prompt == reported.prompt else None
    if cached is None and not hides_prefill:
        cached = _find_count(_CACHED_TOKENS, usage)
    return TokenCounts(prompt, cached, reported.completion if completion is None else completion)


def _find_count(pattern: re.Pattern[bytes], usage: bytes) -> int | None:
    found = pattern.search(usage)
    return int(found[1]) if found else None

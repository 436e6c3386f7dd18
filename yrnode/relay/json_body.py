"""Parse and encode a request body as JSON, within a limit for the number of its values."""

from __future__ import annotations

import json
import re

from pydantic_core import from_json

from yrnode.relay.errors import RelayError

MAX_VALUES = 2_200_000
"""The most values in a body, with the names of fields. A prompt of 2**21 token IDs passes."""
_MARKS = b",:[{"
"""Outside of strings, one of these bytes precedes each value and each name."""
_ALL_BUT_MARKS = bytes(set(range(256)) - set(_MARKS))
_ALL_BUT_MARKS_AND_QUOTES = _ALL_BUT_MARKS.replace(b'"', b"")
_CONTAINER = re.compile(rb"\s*[\[{]")
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


class SlowBodyError(Exception):
    """The body needs Python's own parser or encoder, which take up to 0.4 s for a megabyte."""


def parse_body(body: bytes, *, may_be_slow: bool = True) -> object:
    """Parse a request body as vLLM does: return or raise what `json.loads` would, in less time.

    Raises RelayError if it has too many values. Without `may_be_slow`, it may raise SlowBodyError.
    """
    if len(body) > MAX_VALUES and _has_too_many_values(body):
        raise RelayError(413, "too_many_values", f"the request has more than {MAX_VALUES} JSON values")
    try:
        return from_json(body, allow_inf_nan=True, cache_strings="all")
    except ValueError:
        if not may_be_slow:
            raise SlowBodyError from None
        # Only `json.loads` accepts a BOM, UTF-16, UTF-32, lone surrogates and more than 200 levels.
        return json.loads(body)


def encode_body(value: object) -> bytes:
    """Encode a value as compact JSON in UTF-8, in which a lone surrogate is escaped."""
    return _ENCODER.encode(value).encode(errors="backslashreplace")


def estimate_values(body: bytes) -> int:
    """Return an upper bound for the number of values. It is quick, because it counts the marks in strings too."""
    return len(body.translate(None, _ALL_BUT_MARKS))


def _has_too_many_values(body: bytes) -> bool:
    """Count the values without building them. An empty list or object counts twice."""
    if estimate_values(body) <= MAX_VALUES:
        return False
    if (encoding := json.detect_encoding(body)) != "utf-8":
        body = body.decode(encoding, errors="replace").encode()
    if not _CONTAINER.match(body):
        return False
    unescaped = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    skeleton = unescaped.translate(None, _ALL_BUT_MARKS_AND_QUOTES)
    # Splitting needs memory for each string.
    if skeleton.count(b'"') > 2 * MAX_VALUES:
        return True
    outside_strings = skeleton.split(b'"')[::2]
    return sum(map(len, outside_strings)) > MAX_VALUES

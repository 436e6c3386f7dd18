"""Parse and encode a request body as JSON, within a limit for the number of its values."""

from __future__ import annotations

import json
import re
from typing import NoReturn

from yrnode.injected.middleware.outline import parse_whole, read_outline
from yrnode.relay.errors import RelayError

MAX_VALUES = 2_200_000
"""The most values in a body, with the names of fields. A prompt of 2**21 token IDs passes."""
MAX_LIGHT_VALUES = 100_000
"""The most values that the event loop builds for a large body."""
MAX_UNCOUNTED_BYTES = 1 << 20
"""Up to this size, no outline takes long, so only the values of the items that are read need to be counted."""
_VALUES_PER_PART = 10
"""Building one item of an outline takes about as long as this many values within it."""
_MARKS = b",:[{"
"""Outside of strings, one of these bytes precedes each value and each name."""
_ALL_BUT_MARKS = bytes(set(range(256)) - set(_MARKS))
_ALL_BUT_MARKS_AND_QUOTES = _ALL_BUT_MARKS.replace(b'"', b"")
_CONTAINER = re.compile(rb"\s*[\[{]")
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=list)


class SlowBodyError(Exception):
    """The body has many values, or needs Python's own parser or encoder, which take up to 0.4 s for a megabyte."""


def parse_body(body: bytes, *, may_be_slow: bool = True) -> object:
    """Return the outline of a request body, or raise what vLLM's `json.loads` would.

    Raises RelayError if it has too many values. Without `may_be_slow`, this and the outline may raise SlowBodyError.
    """
    if may_be_slow:
        if len(body) > MAX_VALUES and _has_too_many_values(body):
            raise RelayError(413, "too_many_values", f"the request has more than {MAX_VALUES} JSON values")
        return read_outline(body)
    if len(body) > MAX_UNCOUNTED_BYTES and estimate_values(body) > MAX_LIGHT_VALUES:
        raise SlowBodyError
    return read_outline(body, _LightParser().parse)


class _LightParser:
    """Builds the parts of one body that are read, and raises SlowBodyError before that takes long."""

    def __init__(self) -> None:
        self._values = 0

    def parse(self, text: bytes) -> object:
        self._values += _VALUES_PER_PART + estimate_values(text)
        if self._values > MAX_LIGHT_VALUES:
            raise SlowBodyError
        return parse_whole(text, _refuse_slow_parsing)


def _refuse_slow_parsing(_: bytes) -> NoReturn:
    raise SlowBodyError


def encode_body(value: object) -> bytes:
    """Encode a value or an outline as compact JSON in UTF-8, in which a lone surrogate is escaped."""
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

"""Parse and encode the JSON of a request with the meaning that it has for vLLM, which uses `json.loads`."""

from __future__ import annotations

import json

from pydantic_core import from_json

_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


def parse_body(body: bytes) -> object:
    """Parse a request body as vLLM does: return or raise what `json.loads` would, in less time."""
    try:
        return from_json(body, allow_inf_nan=True, cache_strings="all")
    except ValueError:
        # Only `json.loads` accepts a BOM, UTF-16, UTF-32, lone surrogates and more than 200 levels.
        return json.loads(body)


def encode_body(value: object) -> bytes:
    """Encode a value as compact JSON in UTF-8, in which a lone surrogate is escaped."""
    return _ENCODER.encode(value).encode(errors="backslashreplace")

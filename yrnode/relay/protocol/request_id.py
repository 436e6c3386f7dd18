"""Read and sanitize the identifiers that a client may give its request: the request ID and the trace context."""

from __future__ import annotations

import re

ID_HEADER = "X-Request-Id"
TRACE_HEADER = "traceparent"
MAX_NAME_LENGTH = 200
MAX_SHORT_ID_LENGTH = 64
_NOT_PLAIN = re.compile(r"[^\w.:-]", re.ASCII)
_TRACEPARENT = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?=$|-)")
"""Matches a valid `traceparent` header of W3C Trace Context. A later version may append fields."""


def clean_name(text: str) -> str:
    """Return a client's text in a bounded length, and without characters that control a terminal or end a line."""
    name = text[:MAX_NAME_LENGTH].strip(" ")
    return name if name.isprintable() else "".join(c if c.isprintable() else "_" for c in name)


def shorten_id(request_id: str) -> str:
    """Return the ID as one plain word, for messages."""
    return _NOT_PLAIN.sub("_", request_id[:MAX_SHORT_ID_LENGTH])


def read_traceparent(header: str) -> str:
    """Return the known fields of a `traceparent` header, or an empty string if it is invalid."""
    found = _TRACEPARENT.match(header)
    return found[0] if found else ""

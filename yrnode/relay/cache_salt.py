"""Give a request the salt of its key's prefix cache. `injected/middleware/cache_salts.py` has the protocol."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from yrnode.injected.middleware import cache_salts
from yrnode.injected.middleware.cache_salts import FIELD
from yrnode.relay.access import Access
from yrnode.relay.errors import RelayError

_NAME = b'"%s"' % FIELD.encode()
_PLAIN_VALUE = re.compile(rb'\s*:\s*(?:null|"[^"\\]*")')
_ESCAPED_LETTER = re.compile(rb"\\u00[5-7]")
"""Matches each escape with which a body could spell the field's name in another way."""


def choose_salt(access: Access, fields: Mapping[str, Any]) -> str:
    """Return the salt of a request, or an empty string to leave it as it is. Raises RelayError."""
    own = fields.get(FIELD)
    cache_id = "" if access.ring.shares_cache else access.key.cache_id
    # A salt in the relay's own form would select the cache of another key.
    if not (cache_id or cache_salts.is_derived(own)):
        return ""
    if own is not None and not (isinstance(own, str) and own):
        raise RelayError(400, "invalid_request", f"{FIELD} must be a string that is not empty")
    return cache_salts.derive_salt(cache_id, own)


def format_salt(salt: str) -> bytes:
    """Return the salt as a field of a JSON object."""
    return b'%s:"%s"' % (_NAME, salt.encode())


def replace_salt(body: bytes, salt: str) -> bytes | None:
    """Return the body with this salt in place of its own, or None if that needs encoding it again.

    A second field would not do: parsers differ in which one counts, and some reject it.
    """
    before, _, after = body.partition(_NAME)
    value = _PLAIN_VALUE.match(after)
    if value is None or _NAME in after or _ESCAPED_LETTER.search(body):
        return None
    return b"".join((before, format_salt(salt), memoryview(after)[value.end() :]))

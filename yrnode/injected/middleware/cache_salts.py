"""The protocol with which a relay and a rank give each API key a prefix cache of its own.

vLLM mixes a request's `cache_salt` into the hash of its first block, and so into all keys of the external cache.
A relay sends its salt twice. The body's field passes a proxy that drops headers, and works on a rank without the
plug-in. The header works for a route that lacks the field, as `/v1/messages` does before vLLM 0.30.

A rank cannot distinguish a relay from a client, so it accepts any salt in this form. Only the holder of a key can
compute that key's salts.
"""

from __future__ import annotations

import hashlib
import re

FIELD = "cache_salt"
SALT_HEADER = "x-yrnode-cache-salt"
OWNER_HEADER = "x-yrnode-owner"
"""The header with the cache ID of the client's key. It is also sent if the keys share their cache."""
_PREFIX = "yrnode-"
_DERIVED = re.compile(_PREFIX + "[0-9a-f]{32}")


def derive_cache_id(key: str) -> str:
    """Return the identity of a key's prefix cache. It cannot be derived from the stored hash."""
    return _hash(f"yrnode cache\0{key}")


def derive_salt(cache_id: str, client_salt: str | None) -> str:
    """Combine the identity of a key's cache with the client's own salt, in a form that every vLLM accepts."""
    return _PREFIX + _hash(f"{cache_id}\0{client_salt or ''}")


def derive_media_id(scope: str, client_id: str) -> str:
    """Combine a salt or a cache ID with a client's ID of an image, an audio or a video."""
    return _hash(f"yrnode media\0{scope}\0{client_id}")


def is_derived(salt: object) -> bool:
    return isinstance(salt, str) and _DERIVED.fullmatch(salt) is not None


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]

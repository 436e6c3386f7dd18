"""Identify a client by its API key, without keeping the key."""

from __future__ import annotations

import functools
import hashlib
from dataclasses import dataclass, field

FILE_KEY_PREFIX = "file:"
"""The start of the name of a key from the cluster file. The name of a named key has no colon."""
NAMED_KEY_PREFIX = "sk-yrn-"
"""The start of every named key. By it the relay withholds one from the ranks, also after its revocation."""
_NAME_ROUNDS = 2000
"""Names are public, and a key in the cluster file may be weak. The rounds make it costly to test guesses offline."""


@dataclass(frozen=True)
class ClientKey:
    """The valid API key of a request. The defaults are for a request without one."""

    name: str = ""
    """The name for the access log, the fair queue and the metrics. A key always has the same one, on every node."""
    cache_id: str = field(default="", repr=False)
    """A secret that separates the key's prefix cache from all others. Empty for a model's single key."""
    position: int | None = None
    """The position among the keys of the cluster file, from 1. It changes with the file, and a named key has none."""
    is_named: bool = False
    """Whether `yrnode keys add` has created the key. No rank accepts it."""
    models: tuple[str, ...] = ()
    """The model names to which a named key is limited. Empty if it has no limit."""

    def may_name(self, model: str) -> bool:
        return not self.models or model in self.models


def hash_key(key: str) -> str:
    """Return the hash by which a key is stored and looked up."""
    return hashlib.sha256(_encode(key)).hexdigest()


@functools.cache
def name_file_key(key: str) -> str:
    """Return the name of a key from the cluster file, such as `file:3fa2c1d0`. It depends only on the key."""
    return FILE_KEY_PREFIX + hashlib.pbkdf2_hmac("sha256", _encode(key), b"yrnode name", _NAME_ROUNDS, 4).hex()


def _encode(key: str) -> bytes:
    return key.encode(errors="surrogatepass")

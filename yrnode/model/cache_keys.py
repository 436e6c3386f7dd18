"""The access keys with which the cache workers and their clients sign each request."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

ACCESS_VARIABLE = "DATASYSTEM_ACCESS_KEY"
SECRET_VARIABLE = "DATASYSTEM_SECRET_KEY"  # noqa: S105  a name
"""The datasystem's clients read both variables."""
_ASSIGNMENT = re.compile(rf"^\W*({ACCESS_VARIABLE}|{SECRET_VARIABLE})=([\w-]{{16,128}})\s*$", re.ASCII | re.MULTILINE)
"""It accepts only plain words, because users source the file of the keys in a shell."""


@dataclass(frozen=True, order=True)
class CacheKeys:
    """A pair of keys. A generated access key begins with the time, so the older of two pairs is the lesser one."""

    access_key: str = field(repr=False)
    secret_key: str = field(repr=False)

    @property
    def variables(self) -> dict[str, str]:
        return {ACCESS_VARIABLE: self.access_key, SECRET_VARIABLE: self.secret_key}

    def encode(self) -> bytes:
        """Return the form in etcd and in `state_dir`: a line for each variable."""
        return "".join(f"{name}={value}\n" for name, value in self.variables.items()).encode()


def find_cache_keys(env: Mapping[str, str]) -> CacheKeys | None:
    """Return the keys in these variables. The datasystem ignores one key without the other."""
    access_key, secret_key = env.get(ACCESS_VARIABLE), env.get(SECRET_VARIABLE)
    return CacheKeys(access_key, secret_key) if access_key and secret_key else None


def decode_cache_keys(content: bytes) -> CacheKeys | None:
    """Return None if the content is not a pair of keys."""
    return find_cache_keys(dict(_ASSIGNMENT.findall(content.decode(errors="replace"))))

"""Compare versions of programs and packages, which follow several conventions.

0.18.0rc1 < 0.18.0 < 0.18.1, 8.2.RC1 < 8.2 == 8.2.0, and 8.5.0.B030 is a build of 8.5.0.
"""

from __future__ import annotations

import re

_VERSION = re.compile(r"^v?(\d+(?:\.\d+)*)(.*)$")
# A `b` after a dot marks a build of a release, as in 8.5.0.B030. The betas of PEP 440 have no dot.
_PRERELEASE = re.compile(r"^(?:[.\-_]?(dev|alpha|a|beta|rc|t)|(b)(?=\d))\.?(\d*)", re.IGNORECASE)
_RELEASE = (9, 0)
_PRERELEASE_ORDER = {"dev": 0, "alpha": 1, "a": 1, "t": 1, "beta": 2, "b": 2, "rc": 3}
_LENGTH = 4

Key = tuple[tuple[int, ...], tuple[int, int]]


def parse_version(text: str) -> Key | None:
    """Return a key to sort versions by, or None if the text is not a version."""
    match = _VERSION.match(text.strip())
    if match is None:
        return None
    numbers = tuple(int(n) for n in match[1].split("."))
    padded = (*numbers, *(0 for _ in range(_LENGTH - len(numbers))))
    prerelease = _PRERELEASE.match(match[2])
    if prerelease is None:
        return padded, _RELEASE
    return padded, (_PRERELEASE_ORDER[(prerelease[1] or prerelease[2]).lower()], int(prerelease[3] or 0))


def is_at_least(text: str, minimum: str) -> bool | None:
    """Return whether the version reaches the minimum, or None if one of them is not a version."""
    version = parse_version(text)
    lowest = parse_version(minimum)
    return None if version is None or lowest is None else version >= lowest

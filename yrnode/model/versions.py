"""Compare the versions of yrnode or of another program."""

import re

_NUMBERS = re.compile(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", re.ASCII)


def parse_version(version: str) -> tuple[int, ...]:
    """Return the numbers of a version, for comparisons. A text without them is before every version."""
    found = _NUMBERS.match(version)
    return tuple(map(int, found.groups())) if found else ()


def is_before(version: str, other: str) -> bool:
    return parse_version(version) < parse_version(other)

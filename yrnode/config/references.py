"""Measure what `${NAME}` expands to before it is replaced: 30 variables that each double the last one need a GB."""

import re
from collections.abc import Iterable, Mapping

from yrnode.config.limits import MAX_COMMAND_LENGTH, format_length

REFERENCE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)\}")
TOO_LONG = f"one process gets more than {format_length(MAX_COMMAND_LENGTH)} of flags and variables; shorten them"
_ENTRY_LENGTH = 10
"""What Linux counts for each word or variable besides its text: a pointer and separators."""


def measure_command(words: Iterable[str], values: Mapping[str, str], env: Mapping[str, str]) -> tuple[int, str]:
    """Return the length of the words and of `values` once all references are replaced, and the variable at which that
    exceeds the limit. `env`: the previous values."""
    lengths: dict[str, int] = {}

    def measure_text(text: str) -> int:
        # The host may set a variable that is not known here.
        inserted = (
            (lengths[name] if name in lengths else len(env.get(name, "?"))) - len(name) - len("${}")
            for name in REFERENCE.findall(text)
        )
        return len(text) + sum(inserted)

    total = 0
    for name, value in values.items():
        lengths[name] = measure_text(value) if "${" in value else len(value)
        total += len(name) + lengths[name] + _ENTRY_LENGTH
        if total > MAX_COMMAND_LENGTH:
            return total, name
    return total + sum((measure_text(word) if "${" in word else len(word)) + _ENTRY_LENGTH for word in words), ""

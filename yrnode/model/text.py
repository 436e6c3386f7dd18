"""Fit texts of other programs, and lists of names, on one line."""

from collections.abc import Sequence

MAX_NAMES = 8
"""A longer list shows only its first names and a count. The JSON has them all."""
WARNING_MARK = "warning: "
QUESTION_END = "[y/N] "
"""A command that is forwarded, also by another version, gets the terminal's input only after this."""


def sanitize_text(value: object) -> str:
    """Put a text on one line, without characters that control the terminal: it may be another program's output."""
    if value is None or value == "":
        return "-"
    return "".join(c if c.isprintable() else " " for c in str(value))


def shorten_names(names: Sequence[str]) -> str:
    shown = MAX_NAMES - 1
    return ", ".join(names if len(names) <= MAX_NAMES else [*names[:shown], f"and {len(names) - shown} more"])

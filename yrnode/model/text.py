"""Fit texts of other programs, and lists of names, on one line."""

from collections.abc import Iterable, Sequence

from yrnode.model.message import Message, to_chinese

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


def join_names(names: Iterable[str]) -> str:
    listed = list(names)
    return Message(", ".join(listed), "、".join(map(to_chinese, listed)))


def shorten_names(names: Sequence[str]) -> str:
    shown = MAX_NAMES - 1
    if len(names) <= MAX_NAMES:
        return join_names(names)
    return Message("{0}, and {1} more", "{0} 及另外 {1} 个", join_names(names[:shown]), len(names) - shown)

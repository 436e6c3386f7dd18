"""Format the differences between two revisions."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from yrnode.model.change_text import describe_change
from yrnode.model.text import sanitize_text


def format_change(change: Mapping[str, Any]) -> str:
    """Format a key's old and new value, such as "8 -> 16"."""
    return sanitize_text(describe_change(change["old_value"], change["new_value"]))


def format_changes(changes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return one line for each changed key, with its values, and its effect if it has one."""
    rows = [(sanitize_text(c["key"]), format_change(c), c.get("effect", "")) for c in changes]
    key_width, width = (max((len(row[at]) for row in rows), default=0) for at in (0, 1))
    return [f"  {key:<{key_width}}   {values:<{min(width, 30)}}   {effect}".rstrip() for key, values, effect in rows]


def print_progress(args: argparse.Namespace, *lines: str) -> None:
    """Print lines of progress. With `-o json` they go to stderr, because stdout then has one object only."""
    for line in lines:
        # One write, so that the lines of several threads do not mix.
        print(
            f"{sanitize_text(line)}\n", end="", file=sys.stderr if args.output == "json" else sys.stdout, flush=True
        )

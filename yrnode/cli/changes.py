"""Format the differences between two revisions."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from yrnode.cli.table import sanitize_text

MAX_VALUE_LENGTH = 100


def format_change(change: Mapping[str, Any]) -> str:
    """Example: "8 -> 16"."""
    old, new = change["old_value"], change["new_value"]
    # All keys of a whole group, node or router would not fit into a line.
    is_large = isinstance(old or new, dict) and len(json.dumps(old or new)) > MAX_VALUE_LENGTH
    if is_large and None in (old, new):
        return "added" if old is None else "removed"
    return sanitize_text(f"{_format_value(old)} -> {_format_value(new)}")


def _format_value(value: object) -> str:
    if isinstance(value, str) and value:
        return value
    return "not set" if value is None else json.dumps(value, ensure_ascii=False)


def format_changes(changes: Sequence[Mapping[str, Any]]) -> list[str]:
    """One line for each: key, values, and the effect if it has one."""
    rows = [(sanitize_text(c["key"]), format_change(c), c.get("effect", "")) for c in changes]
    key_width, width = (max((len(row[at]) for row in rows), default=0) for at in (0, 1))
    return [f"  {key:<{key_width}}   {values:<{min(width, 30)}}   {effect}".rstrip() for key, values, effect in rows]


def print_progress(args: argparse.Namespace, *lines: str) -> None:
    """With JSON, stdout has one object only."""
    for line in lines:
        print(sanitize_text(line), file=sys.stderr if args.output == "json" else sys.stdout, flush=True)

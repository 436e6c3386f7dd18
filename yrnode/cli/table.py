"""Print results as text or JSON, and format tables, times and sizes."""

import argparse
import json
import os
import sys
from collections.abc import Iterable, Sequence
from unicodedata import east_asian_width

from yrnode.model.text import sanitize_text
from yrnode.model.units import format_time_span


def print_result(args: argparse.Namespace, result: object, lines: Sequence[str]) -> None:
    """Print `result` with `-o json`, else `lines`."""
    print(json.dumps(result) if args.output == "json" else "\n".join(lines))


def print_json(args: argparse.Namespace, result: object) -> None:
    """Print the result only with `-o json`, for a command that has already printed its text as progress."""
    if args.output == "json":
        print(json.dumps(result))


def print_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        print(f"warning: {sanitize_text(warning)}", file=sys.stderr)


class ExactTitle(str):
    """A title that keeps its case, because it contains a name."""


def format_title(title: str) -> str:
    return title if isinstance(title, ExactTitle) else title.upper()


def format_table(titles: Sequence[str], rows: Sequence[Sequence[object]]) -> list[str]:
    """Return the lines of a table. On a terminal they are cut at its right edge."""
    cells = [[format_title(title) for title in titles], *([sanitize_text(value) for value in row] for row in rows)]
    widths = [max(map(_measure_width, column)) for column in zip(*cells, strict=True)]
    # The last column is not padded.
    widths[-1] = 0
    lines = ["  ".join(map(_pad_cell, row, widths)).rstrip() for row in cells]
    if not sys.stdout.isatty():
        return lines
    width = os.get_terminal_size(sys.stdout.fileno()).columns or 80
    return [line if len(line) <= width else f"{line[: width - 1]}…" for line in lines]


def _pad_cell(text: str, width: int) -> str:
    return text + " " * (width - _measure_width(text))


def _measure_width(text: str) -> int:
    """Count the columns of a terminal, of which a Chinese character takes two."""
    return len(text) + (0 if text.isascii() else sum(east_asian_width(each) in "WF" for each in text))


def format_seconds(seconds: float) -> str:
    """Format a measured time, with tenths of a second below a minute."""
    return f"{seconds:.1f} s" if seconds < 60 else format_time_span(seconds)


def format_latency(seconds: float) -> str:
    """Format a time like `format_seconds`, but in milliseconds below a second."""
    return f"{1000 * seconds:.0f} ms" if seconds < 1 else format_seconds(seconds)


def format_bytes(count: float) -> str:
    for unit, size in (("GB", 1024**3), ("MB", 1024**2), ("kB", 1024)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{count:.0f} B"

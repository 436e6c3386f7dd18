"""Values of command-line options."""

import argparse
import re
import time
from datetime import datetime

from yrnode.model.units import parse_duration, parse_time_span

MOMENT_HELP = "a time ago, such as 12h or 7d, or a date, such as 2026-03-01 or 2026-03-01T08:00"


def parse_count(text: str) -> int:
    """Parse a number of lines or events, which is 0 or more."""
    if not text.isascii() or not text.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of 0 or more")
    return int(text)


def add_time_option(parser: argparse.ArgumentParser, name: str, default: str, description: str) -> None:
    """Add an option for a time with its unit. Its parsed value is in seconds."""
    text = f"{description} (default: {default})"
    parser.add_argument(name, type=parse_time, default=default, metavar="TIME", help=text)


def parse_time(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as e:
        raise argparse.ArgumentTypeError(str(e)) from None


def parse_moment(text: str) -> float:
    """Parse a point in time into seconds since the epoch. A date without a time zone is in that of this host."""
    try:
        if re.match(r"[0-9]{4}-", text):
            return max(0.0, datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp())
        return max(0.0, time.time() - parse_time_span(text))
    except (ValueError, OverflowError, OSError):
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid time; use {MOMENT_HELP}") from None


def parse_revision(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 0 < int(text) < 10**9:
        raise argparse.ArgumentTypeError(f"{text!r} is not a revision number")
    return int(text)

"""Values of command-line options."""

import argparse
import time
from datetime import datetime

from yrnode.model.errors import UsageError
from yrnode.model.units import parse_duration
from yrnode.util.moments import DAY_S, MAX_MOMENT, is_time_of_day, parse_typed_time
from yrnode.util.start_wait import DefaultTimeout

MOMENT_HELP = "a time ago (10m, 7d), a time of day (14:03) or a date (2026-03-01, 03-01 14:03:05)"


class TypedMoment(float):
    """Seconds since the epoch, with the text from which they were parsed."""

    text: str


def parse_count(text: str) -> int:
    """Parse a number of lines or events, which is 0 or more."""
    if not text.isascii() or not text.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of 0 or more")
    return int(text)


def add_time_option(parser: argparse.ArgumentParser, name: str, default: str, description: str) -> None:
    """Add an option for a time with its unit. Its parsed value is in seconds."""
    text = f"{description} (default: {default})"
    parser.add_argument(name, type=parse_time, default=default, metavar="TIME", help=text)


def add_start_timeout(parser: argparse.ArgumentParser, description: str) -> None:
    """Add `--timeout` for a command that waits for groups to start."""
    text = f"{description} (default: 1h, or as long as a start makes progress)"
    parser.add_argument("--timeout", type=parse_time, default=DefaultTimeout(3600), metavar="TIME", help=text)


def parse_time(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as e:
        raise argparse.ArgumentTypeError(str(e)) from None


def parse_moment(text: str) -> TypedMoment:
    """Parse a point in time. Without a time zone it is in that of this host, in which the commands print times."""
    try:
        moment = TypedMoment(min(max(0.0, parse_typed_time(text, time.time())), MAX_MOMENT))
    except (ValueError, OverflowError, OSError):
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid time; use {MOMENT_HELP}") from None
    moment.text = text
    return moment


def resolve_until(args: argparse.Namespace) -> float | None:
    """Return the end of the period of `--since` and `--until`. Raises UsageError if it is before the start."""
    since: TypedMoment | None = args.since
    until: TypedMoment | None = args.until
    if since is None or until is None or since <= until:
        return until
    # At 14:05, the period from 14:00 to 14:10 does not end yesterday.
    end_of_day = datetime.fromtimestamp(since).replace(hour=23, minute=59, second=59).timestamp()
    latest = max(since + DAY_S / 2, end_of_day)
    if is_time_of_day(until.text) and (later := parse_typed_time(until.text, latest)) >= since:
        return later
    start, end = (time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at)) for at in (since, until))
    raise UsageError(f"yrnode {args.verb}: --since is after --until ({start} and {end}); use an earlier --since")


def parse_revision(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 0 < int(text) < 10**9:
        raise argparse.ArgumentTypeError(f"{text!r} is not a revision number")
    return int(text)

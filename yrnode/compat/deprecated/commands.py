"""Accept the old commands, options and choices. `--help`, the manual and the completions do not show them."""

import argparse
import math
import sys
from collections.abc import Callable, Sequence

from yrnode.compat.deprecated import names

HIDDEN_COMMANDS = {
    "reload": (
        "yrnode.compat.deprecated.reload_command",
        "deprecated: compare the cluster file with the current revision",
    )
}
"""Command → (module, help)."""


def parse_arguments(parser: argparse.ArgumentParser, argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments like `parser.parse_args`, and print one notice if old names are used."""
    command = parser.get_default("verb")
    used = {command: f"yrnode {names.COMMANDS[command]}"} if command in names.COMMANDS else {}
    actions = {action.dest: action for action in parser._actions}

    def add_option(old: str, parse: Callable[[str], object]) -> None:
        new, commands = names.OPTIONS[old]

        def parse_value(text: str) -> object:
            used[old] = new
            return parse(text)

        if command in commands:
            parser.add_argument(
                old, dest=new[2:], type=parse_value, default=argparse.SUPPRESS, help=argparse.SUPPRESS
            )

    def parse_drill(text: str) -> str:
        if text in names.DRILLS:
            used[text] = names.DRILLS[text]
        return names.DRILLS.get(text, text)

    add_option("--why", str)
    add_option("--limit", _parse_seconds)
    if command == "drill":
        actions["drill"].type = parse_drill
    if command == "events":
        actions["since"].type = _parse_number_or_time
    args = parser.parse_args(argv)
    if command == "events" and isinstance(args.since, int):
        used["--since N"] = f"{names.OPTIONS['--since'][0]} N"
        args.after = max(args.since, args.after or 0)
        args.since = None
        # That release ignored -n beside --since.
        args.n = None
    if used:
        notices = (f"{old} is deprecated, use {new}" for old, new in used.items())
        print(f"yrnode: {'; '.join(notices)}", file=sys.stderr)
    return args


def _parse_seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds above 0")
    return seconds


def _parse_number_or_time(text: str) -> int | float:
    """Parse an integer, or a time, which always has a unit and gives a float."""
    from yrnode.cli.argument_types import parse_moment

    try:
        return int(text)
    except ValueError:
        return parse_moment(text)

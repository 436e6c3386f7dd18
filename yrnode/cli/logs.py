"""`yrnode logs NAME`: the output of a component, across log rotations."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from yrnode.cli import broken_pipe
from yrnode.cli.argument_types import parse_count
from yrnode.cli.client import DaemonClient, DaemonUnreachable, locate_daemon
from yrnode.cli.log_follower import LogFollower
from yrnode.cli.names import reject_remote_component
from yrnode.cli.running_config import list_configured_secrets
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.redaction import Redactor
from yrnode.process.log_rotation import list_rotated_files
from yrnode.programs.known_secrets import list_running_secrets
from yrnode.telemetry.log import escape_control_characters

if TYPE_CHECKING:
    from yrnode.interface.commands import LogLineJson

_DEFAULT_LINES = 50
_POLL_PERIOD_S = 0.2
_FILES_PERIOD_S = 2.0
"""How often the daemon is asked for the component's files."""
MAX_TAIL_BYTES = 16 * 1024**2
"""A file may have no line breaks, or be sparse and terabytes long."""
_COLOUR = re.compile(r"\x1b\[[\d;]*m")
_PASSED_PROBE = re.compile(
    rb"(GET \S*/(health\w*|load|metrics)|(GET|POST) \S*\?probe=yrnode) HTTP/1\.1\S* (\x1b\[\d+m)?200\b"
)
"""A line of an access log, with or without colours."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="a component, for example rank/serve/0")
    parser.add_argument("-f", dest="follow", action="store_true", help="continue with new lines until Ctrl-C")
    parser.add_argument(
        "-n", type=parse_count, default=_DEFAULT_LINES, metavar="N", help="the last N lines (default: 50)"
    )
    parser.add_argument(
        "--probes", action="store_true", help="also show successful health checks and reads of metrics"
    )


def run(args: argparse.Namespace) -> int:
    """Print the lines with secrets redacted, as text or one JSON object each."""
    location = locate_daemon(args)
    client = DaemonClient(location)
    path = f"/logs?name={quote(os.fsencode(args.name), safe='')}"
    redact = Redactor([*list_configured_secrets(location), *list_running_secrets(location.run_dir)])
    is_terminal = sys.stdout.isatty()
    log_file = location.log_dir / f"{args.name.replace('/', '-')}.log"

    def list_files() -> list[Path]:
        try:
            return [Path(file) for file in client.get_json(path)["paths"]]
        except DaemonUnreachable:
            return [*list_rotated_files(log_file), log_file]
        except UsageError:
            reject_remote_component("logs", args.name, client.get_json("/status"), *_list_options(args))
            raise

    def is_shown(line: bytes) -> bool:
        return args.probes or not _PASSED_PROBE.search(line)

    def print_lines(lines: Iterable[bytes]) -> None:
        for raw_line in lines:
            line = redact(raw_line.decode("utf-8", "replace").rstrip("\r\n"))
            if args.output == "json":
                entry: LogLineJson = {"name": args.name, "line": line}
                line = json.dumps(entry)
            elif is_terminal:
                # Escape sequences could control the operator's terminal.
                line = escape_control_characters(_COLOUR.sub("", line).expandtabs())
            print(line)
        sys.stdout.flush()

    files = [file for file in list_files() if file.exists()]
    if not files:
        raise CommandFailed(f"{args.name}: no output in {location.log_dir}; yrnode status lists the components")
    try:
        follower = LogFollower(files[-1])
        print_lines(read_last_lines(files, args.n, follower.end, is_shown))
        if args.follow:
            broken_pipe.exit_on_broken_pipe()
            updated_at = time.monotonic()
            while True:
                if lines := follower.read_lines():
                    print_lines(filter(is_shown, lines))
                elif time.monotonic() - updated_at >= _FILES_PERIOD_S:
                    updated_at = time.monotonic()
                    follower.switch_files(list_files())
                else:
                    time.sleep(_POLL_PERIOD_S)
    except PermissionError as e:
        raise CommandFailed(f"{e.filename}: permission denied; use sudo") from None
    return 0


def _list_options(args: argparse.Namespace) -> list[str]:
    flags = [flag for flag, is_set in (("-f", args.follow), ("--probes", args.probes)) if is_set]
    return flags if args.n == _DEFAULT_LINES else [*flags, "-n", str(args.n)]


def read_last_lines(files: list[Path], count: int, newest_end: int, is_shown: Callable[[bytes], bool]) -> list[bytes]:
    """The last lines of consecutive files, oldest first. The newest file is read up to `newest_end`, in bytes."""
    lines: list[bytes] = []
    for file in reversed(files):
        if len(lines) < count:
            with file.open("rb") as log:
                end = newest_end if file == files[-1] else log.seek(0, os.SEEK_END)
                size = min(end, MAX_TAIL_BYTES)
                log.seek(end - size)
                shown = filter(is_shown, reversed(log.read(size).splitlines()))
                lines = list(itertools.islice(shown, min(count - len(lines), size)))[::-1] + lines
    return lines

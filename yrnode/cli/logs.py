"""`yrnode logs NAME`: the output of a component of any node, across log rotations."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from yrnode.cli import broken_pipe
from yrnode.cli.argument_types import MOMENT_HELP, parse_count, parse_moment, resolve_until
from yrnode.cli.client import DaemonClient, DaemonLocation, DaemonUnreachable, locate_daemon
from yrnode.cli.configured_secrets import list_configured_secrets
from yrnode.cli.log_follower import LogFollower
from yrnode.cli.log_period import LogPart, read_all_lines, read_last_lines, select_period
from yrnode.cli.peer_client import PeerClient, PeerRejection
from yrnode.config.cluster import Cluster
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.redaction import Redactor
from yrnode.model.text import shorten_names
from yrnode.process.instance_output import COLOUR
from yrnode.process.log_rotation import list_rotated_files
from yrnode.programs.known_secrets import list_running_secrets
from yrnode.telemetry.log import escape_control_characters

if TYPE_CHECKING:
    from yrnode.interface.commands import LogLineJson
    from yrnode.interface.status import StatusJson

_DEFAULT_LINES = 50
_POLL_PERIOD_S = 0.2
_FILES_PERIOD_S = 2.0
"""How often the daemon is asked for the component's files."""
MAX_REMOTE_LINES = 10**9
"""The most lines that are requested from another node, which is more than its files can have."""
_PASSED_PROBE = re.compile(
    rb"(GET \S*/(health\w*|load|metrics)|(GET|POST) \S*\?probe=yrnode) HTTP/1\.1\S* (\x1b\[\d+m)?200\b"
)
"""Matches the line of a passed health check in an access log, with or without colours."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="a component, for example rank/serve/0")
    parser.add_argument("-f", "--follow", action="store_true", help="follow new lines until Ctrl-C")
    parser.add_argument("--since", type=parse_moment, metavar="TIME", help=f"show all lines from {MOMENT_HELP}")
    parser.add_argument("--until", type=parse_moment, metavar="TIME", help="the end, in the same form (default: now)")
    count = f"the last N lines (default: {_DEFAULT_LINES}, or all with --since)"
    parser.add_argument("-n", type=parse_count, metavar="N", help=count)
    parser.add_argument(
        "--probes", action="store_true", help="also show successful health checks and reads of metrics"
    )
    parser.epilog = (
        "The component may run on any node. If several other nodes have it, or for the worker of another node, add "
        "--node NAME. Other nodes are reached only with certificates."
    )


def run(args: argparse.Namespace) -> int:
    """Print the lines with secrets redacted, as text or one JSON object each."""
    args.until = resolve_until(args)
    if args.follow and args.until is not None:
        raise UsageError("yrnode logs: --follow has no end; use either --follow or --until")
    if args.n is None and args.since is None:
        args.n = _DEFAULT_LINES
    # `running_config` loads all programs, so it is imported only if another node may be meant.
    if args.node:
        from yrnode.cli.running_config import find_cluster_of_other_node

        if cluster := find_cluster_of_other_node(args):
            _print_remote_lines(args, cluster, args.node)
            return 0
    location = locate_daemon(args)
    try:
        _print_local_lines(args, location)
    except UsageError:
        node = _find_other_node(args.name, DaemonClient(location))
        if not node:
            raise
        from yrnode.cli.running_config import find_running_config

        _print_remote_lines(args, find_running_config(args).cluster, node)
    return 0


def _find_other_node(name: str, client: DaemonClient) -> str:
    """Return the other node that has this component, or "". Raises UsageError if there are several."""
    status: StatusJson = client.get_json("/status")
    others = [node for node in status["component_nodes"].get(name, ()) if node != status["node"]]
    if len(others) > 1:
        raise UsageError(f"{name} runs on {shorten_names(others)}; choose one: yrnode logs {name} --node {others[0]}")
    return "".join(others)


def _print_lines(args: argparse.Namespace, lines: Iterable[str]) -> None:
    is_terminal = sys.stdout.isatty()
    for line in lines:
        if args.output == "json":
            entry: LogLineJson = {"name": args.name, "line": line}
            print(json.dumps(entry))
        else:
            # Escape sequences could control the operator's terminal.
            print(escape_control_characters(COLOUR.sub("", line).expandtabs()) if is_terminal else line)
    sys.stdout.flush()


def _print_remote_lines(args: argparse.Namespace, cluster: Cluster, node: str) -> None:
    client = PeerClient(cluster, f"logs of {args.name} on {node}", f"run this command on {node}")

    def read_lines() -> Iterator[str]:
        period = {name: int(at) for name, at in (("since", args.since), ("until", args.until)) if at is not None}
        options = {"follow": int(args.follow), "probes": int(args.probes), **period}
        if args.n is not None:
            options["lines"] = min(args.n, MAX_REMOTE_LINES)
        path = "/logs/period" if period else "/logs"
        try:
            yield from (str(entry.get("line")) for entry in client.stream(node, path, name=args.name, **options))
        except PeerRejection as e:
            raise UsageError(str(e)) from None

    if args.follow:
        broken_pipe.exit_on_broken_pipe()
        for line in read_lines():
            _print_lines(args, [line])
    else:
        # All are read first, because the node does not wait for a pager.
        _print_lines(args, list(read_lines()))


def _print_local_lines(args: argparse.Namespace, location: DaemonLocation) -> None:
    client = DaemonClient(location)
    path = f"/logs?name={quote(os.fsencode(args.name), safe='')}"
    redact = Redactor([*list_configured_secrets(location), *list_running_secrets(location.run_dir)])
    log_file = location.log_dir / f"{args.name.replace('/', '-')}.log"

    def list_files() -> list[Path]:
        try:
            return [Path(file) for file in client.get_json(path)["paths"]]
        except DaemonUnreachable:
            return [*list_rotated_files(log_file), log_file]

    def is_shown(line: bytes) -> bool:
        return args.probes or not _PASSED_PROBE.search(line)

    def print_lines(lines: Iterable[bytes]) -> None:
        _print_lines(args, (redact(line.decode("utf-8", "replace").rstrip("\r\n")) for line in lines))

    files = [file for file in list_files() if file.exists()]
    if not files:
        raise CommandFailed(f"{args.name}: no output in {location.log_dir}; yrnode status lists the components")
    try:
        follower = LogFollower(files[-1])
        with contextlib.ExitStack() as stack:
            parts = select_period(_open_files(files, follower.end, stack), args.since, args.until)
            if args.n is None:
                print_lines(filter(is_shown, read_all_lines(parts)))
            else:
                print_lines(read_last_lines(parts, args.n, is_shown))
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


def _open_files(paths: list[Path], newest_end: int, stack: contextlib.ExitStack) -> list[LogPart]:
    """Open all files at once, so that a later rotation hides none. The newest ends at the byte `newest_end`."""
    files = [stack.enter_context(path.open("rb")) for path in paths]
    return [LogPart(file, 0, newest_end if file is files[-1] else file.seek(0, os.SEEK_END)) for file in files]

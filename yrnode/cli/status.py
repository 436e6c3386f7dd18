"""`yrnode status`: whether the cluster serves, what is wrong, and what to do."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.names import reject_remote_component, reject_unknown_name
from yrnode.cli.status_details import Details, find_details
from yrnode.cli.status_summary import format_summary
from yrnode.cli.status_tables import format_tables, list_tables
from yrnode.cli.table import print_result
from yrnode.model.errors import CommandFailed, UsageError

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help="details of a group, component, node or incident")
    parser.add_argument("-w", "--watch", action="store_true", help="update until Ctrl-C; in a pipe, print changes")


def run(args: argparse.Namespace) -> int:
    """Return 0 if this node is ready and its groups are served; with a name, if that is ready or over. Else 1."""
    if args.watch and args.name:
        raise UsageError("yrnode status: --watch shows the whole cluster; to follow one name: yrnode events -f NAME")
    location = locate_daemon(args)
    if args.watch:
        from yrnode.cli.status_watch import watch_status

        return watch_status(location, args.output)
    client = DaemonClient(location)
    status: StatusJson = client.get_json("/status" if args.name else "/status?traffic=1")
    if args.name:
        return 0 if _print_details(args, status, client) else 1
    print_result(args, status, format_text(status) if args.output == "text" else ())
    return 0 if status["ready"] else 1


def format_text(status: StatusJson) -> list[str]:
    return format_summary(status) + format_tables(*list_tables(status))


def _print_details(args: argparse.Namespace, status: StatusJson, client: DaemonClient) -> bool:
    """Print the details of one name. Return whether it is ready, or the incident is over."""
    if details := find_details(args.name, status) or _find_remote_details(args, status):
        print_result(args, details.values, details.lines)
        return details.is_ready
    from yrnode.cli.incidents import print_incident

    reject_remote_component("status", args.name, status)
    try:
        return print_incident(args, client)["state"] == "closed"
    except UsageError:
        reject_unknown_name(args.name, status)
        raise


def _find_remote_details(args: argparse.Namespace, status: StatusJson) -> Details | None:
    """Fetch the details of a component that exactly one other node has, if the peer API reaches that node."""
    nodes = status["component_nodes"].get(args.name, ())
    if len(nodes) != 1:
        return None
    from yrnode.cli.peer_client import PeerClient
    from yrnode.cli.running_config import find_running_config

    try:
        client = PeerClient(find_running_config(args).cluster, f"status {args.name}", "")
        return find_details(args.name, client.get(nodes[0], "/status"))
    except (UsageError, CommandFailed):
        return None

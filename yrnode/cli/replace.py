"""`yrnode replace`: gives all roles of a node to a spare. A node that runs is drained first."""

from __future__ import annotations

import argparse
import time
from typing import TYPE_CHECKING, Any

from yrnode.cli.argument_types import add_time_option
from yrnode.cli.changes import print_progress
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.control import add_request_options, require_confirmation
from yrnode.cli.table import print_result
from yrnode.model.errors import CommandFailed
from yrnode.model.text import shorten_names
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.spares import ReplacementPlanJson

_PATH = "/control/replace"
_POLL_PERIOD_S = 0.5
_MAX_STOP_S = 300.0
"""How long the ranks may take to stop after the drain."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", metavar="OLD", help="the node that loses its roles, and becomes a spare")
    parser.add_argument(
        "new", metavar="NEW", nargs="?", default="", help="a spare (default: the first available one)"
    )
    add_time_option(parser, "--drain", "5m", "if OLD is running: how long to wait for its in-flight requests")
    force = "continue even if NEW rejects the current revision, or if ranks run on OLD without their daemon"
    parser.add_argument("--force", action="store_true", help=force)
    add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    """Return 0 once the replacement is in etcd. If this command ends during the drain, run it again."""
    client = DaemonClient(locate_daemon(args))
    body = {"old": args.old, "new": args.new, "drain_s": args.drain, "force": args.force, "reason": args.reason}
    plan: ReplacementPlanJson = client.post(_PATH, {**body, "dry_run": True})
    print_progress(args, *_format_plan(plan, args.drain))
    if args.dry_run:
        print_result(args, plan, [])
        return 0
    require_confirmation(args, "replace", "Continue?")
    result = _request_until_replaced(client, {**body, "new": plan["new"]}, args)
    print_result(
        args, result, [f"{result['new']} has the roles of {args.old}; follow it with: yrnode status --watch"]
    )
    return 0


def _request_until_replaced(
    client: DaemonClient, body: dict[str, Any], args: argparse.Namespace
) -> ReplacementPlanJson:
    result: ReplacementPlanJson = client.post(_PATH, body)
    deadline = time.monotonic() + args.drain + _MAX_STOP_S
    if not result["replaced"]:
        print_progress(args, f"draining {args.old}")
    while not result["replaced"]:
        if time.monotonic() >= deadline:
            raise CommandFailed(
                f"replace: {args.old} has not stopped its ranks; see yrnode status, then run this again"
            )
        time.sleep(_POLL_PERIOD_S)
        # A dry run does not begin the drain again if another operator has ended it.
        if not client.post(_PATH, {**body, "dry_run": True})["needs_drain"]:
            result = client.post(_PATH, body)
    return result


def _format_plan(plan: ReplacementPlanJson, drain_s: float) -> list[str]:
    old = plan["old"]
    new = plan["new"]
    notes = []
    if plan["needs_drain"]:
        notes.append(f"{old} is drained first, for at most {format_time_span(drain_s)}")
    if groups := ", ".join(dict.fromkeys((*plan["groups"], *plan["interrupted"]))):
        notes.append(f"restarts {groups}; no revision changes")
    if plan["has_outage"]:
        notes.append(f"OUTAGE until {new} is ready")
    if plan["moves_only_router"]:
        notes.append(f"the only router moves: clients that use the address of {old} need that of {new}")
    if plan["is_present"]:
        notes.append(f"{old} stops everything and becomes a spare, which is available after: yrnode start {old}")
    else:
        notes.append(f"{old} is absent; if it rejoins, it stops what it still runs and becomes a spare")
    title = f"replace {old}: {new} gets {shorten_names(plan['components']) or 'its place'}"
    return [title, *(f"  {note}" for note in notes)]

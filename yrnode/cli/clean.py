"""`yrnode clean`: shows what dead components have left on this node, and removes what is proven to be a leftover."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from yrnode.api.socket_peer import SocketPeer
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.control import require_confirmation
from yrnode.cli.running_config import find_running_config
from yrnode.cli.table import format_bytes, format_table, print_result
from yrnode.compat.migration.state_dir import needs_migration
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.event import EventType
from yrnode.model.redaction import Redactor, shorten_text
from yrnode.model.units import format_time_span
from yrnode.process.cleanup.inventory import InventoryScope
from yrnode.process.cleanup.leftover import Leftover, LeftoverStatus
from yrnode.process.launch import InstanceOwner
from yrnode.process.lock import is_node_locked, lock_node
from yrnode.programs.etcd.etcd_data_dir import ETCD_DATA
from yrnode.programs.leftovers import list_leftovers
from yrnode.telemetry.event_file import EVENTS_FILE
from yrnode.telemetry.events import EventLog

if TYPE_CHECKING:
    from yrnode.interface.commands import CleanJson

_MAX_SUMMARY_LENGTH = 1800
"""The most characters of an event that list what was removed. The rest of it is for the operator's name."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="only show the leftovers")
    foreign_data = "rename the directory of etcd data that belongs to another node or cluster; needs --yes"
    parser.add_argument("--move-etcd-data", action="store_true", help=foreign_data)


def run(args: argparse.Namespace) -> int:
    """Return 0 if nothing is left, 1 if something needs attention.

    While the daemon runs, leftovers of its components are not touched: it removes them itself.
    """
    if args.move_etcd_data and not (args.yes or args.dry_run):
        raise UsageError("clean --move-etcd-data: etcd can no longer use this data; pass --yes to confirm")
    running = find_running_config(args)
    location = running.location
    state_dir = location.state_dir
    owner = InstanceOwner(location.name, state_dir, location.run_dir)
    scope = InventoryScope(owner, tuple(running.build_specs()), is_node_locked(state_dir), running.is_complete)
    with contextlib.ExitStack() as stack:
        if not scope.daemon_running and not args.dry_run and state_dir.exists():
            # No daemon can start until the leftovers are removed.
            stack.enter_context(lock_node(state_dir))
        return _clean_node(scope, args)


def _clean_node(scope: InventoryScope, args: argparse.Namespace) -> int:
    leftovers = list_leftovers(scope)
    to_remove = [item for item in leftovers if item.status is LeftoverStatus.REMOVABLE]
    if args.move_etcd_data:
        to_remove += [i for i in leftovers if i.kind == ETCD_DATA and i.status is LeftoverStatus.NOT_OURS]
    if args.dry_run:
        to_remove = []
    if args.output == "text":
        print("\n".join(_format_leftovers(leftovers)) if leftovers else "no leftovers", flush=True)
    if to_remove:
        require_confirmation(args, "clean", f"Remove {len(to_remove)} removable leftovers?")
    errors = _remove_leftovers(to_remove, scope, args)
    removed = [item for item, error in errors.items() if not error]
    remaining = [item for item in leftovers if item.needs_attention and item not in removed]
    cluster, _, node = scope.owner.name.partition("/")
    result: CleanJson = {
        "node": node,
        "cluster": cluster,
        "daemon": scope.daemon_running,
        "dry_run": args.dry_run,
        "items": [{**i.to_dict(), "removed": i in removed, "error": errors.get(i, "")} for i in leftovers],
        "stays": len(remaining),
    }
    if args.output == "json" or removed:
        attention = f"{len(remaining)} {'needs' if len(remaining) == 1 else 'need'} attention"
        count = f"{len(removed)} {'item' if len(removed) == 1 else 'items'}"
        print_result(args, result, [f"removed {count}, {attention}"])
    return 1 if remaining else 0


def _remove_leftovers(items: list[Leftover], scope: InventoryScope, args: argparse.Namespace) -> dict[Leftover, str]:
    """Return why each item could not be removed, or an empty string. An event is recorded even after Ctrl-C."""
    errors: dict[Leftover, str] = {}
    summary = []
    try:
        for item in items:
            error = item.remove()
            errors[item] = error
            if error:
                print(f"{item.description}: not removed: {error}", file=sys.stderr)
                summary.append(f"not removed {item.description}: {error}")
            else:
                operation = "moved" if item.kind == ETCD_DATA else "removed"
                summary.append(f"{operation} {item.kind} {item.description}")
    finally:
        if summary:
            _record_event(summary, scope, args)
    return errors


def _record_event(summary: Iterable[str], scope: InventoryScope, args: argparse.Namespace) -> None:
    """Let the daemon record what was removed and by which user. Without a daemon, write to its events file."""
    text = shorten_text(Redactor()("; ".join(summary)), _MAX_SUMMARY_LENGTH)
    try:
        if scope.daemon_running:
            DaemonClient(locate_daemon(args)).post("/control/cleaned", {"target": "yrnode", "reason": text})
        elif needs_migration(scope.owner.state_dir):
            raise CommandFailed("they use an older format until yrnode run migrates them")
        elif scope.owner.state_dir.exists():
            user = asyncio.run(SocketPeer(os.getpid(), os.geteuid()).identify()).identity
            cause = Cause(Reason.OPERATOR, f"clean by {user}: {text}")
            events = EventLog(scope.owner.state_dir / EVENTS_FILE)
            events.emit("yrnode", EventType.OPERATOR_CLEAN, cause)
            events.close()
            events.flush()
    except (CommandFailed, UsageError) as e:
        print(f"clean: not recorded in the events: {e}", file=sys.stderr)


def _format_leftovers(items: list[Leftover]) -> list[str]:
    rows = []
    for item in items:
        age = None if item.age_s is None else format_time_span(item.age_s)
        size = None if item.size is None else format_bytes(item.size)
        rows.append((item.kind, item.status.value, item.owner, age, size, f"{item.description}: {item.reason}"))
    return format_table(("kind", "status", "owner", "age", "size", "description"), rows)

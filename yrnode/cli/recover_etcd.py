"""`yrnode recover-etcd`: starts a new etcd on this node, after the machines of the old one have died."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from yrnode.cli.changes import print_progress
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.control import add_request_options
from yrnode.cli.table import print_json
from yrnode.model.errors import UsageError

if TYPE_CHECKING:
    from yrnode.interface.etcd_recovery import EtcdRecoveryJson

TIMEOUT_S = 300.0
"""How long the daemon may take to stop the old member of etcd, and to wait for the new one."""
_PATH = "/control/recover-etcd"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--confirm-off", action="store_true", help="confirm that the members that do not respond are powered off"
    )
    choice.add_argument(
        "--follow", default="", metavar="NODE", help="without certificates: use the etcd that was recovered on NODE"
    )
    add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    """Return 0 once this node uses the new etcd."""
    if not (args.confirm_off or args.follow or args.dry_run):
        risk = "if the old etcd still runs, there would be two clusters"
        raise UsageError(f"recover-etcd: {risk}; make sure that its machines are off, then add --confirm-off")
    client = DaemonClient(locate_daemon(args, warn=False), TIMEOUT_S)
    body = {"follow": args.follow, "reason": args.reason}
    result: EtcdRecoveryJson = client.post(_PATH, {**body, "dry_run": True})
    verb = "follows the" if args.follow else "starts a new"
    title = f"recover-etcd: {verb} etcd on {result['node']}, with revision {result['revision']}"
    print_progress(args, title, *(f"  {line}" for line in result["effects"]))
    if not args.dry_run:
        result = client.post(_PATH, body)
        steps = (f"Next: {line}" for line in result["next_steps"])
        print_progress(args, f"etcd runs on {result['node']}, and this node uses it.", *steps)
    print_json(args, result)
    return 0

"""`yrnode apply`: compares a cluster file with the current revision, asks, and makes it the current one."""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode.cli import rollout
from yrnode.cli.argument_types import parse_revision
from yrnode.cli.changes import format_changes, print_progress
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.control import APPLY_TIMEOUT_S, require_confirmation
from yrnode.cli.table import print_json
from yrnode.cli.traffic_check import add_traffic_options, read_traffic_options
from yrnode.config.etcd_access import SECURE_COMMAND
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.load import read_cluster_file
from yrnode.config.paths import find_file
from yrnode.model.errors import UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.text import sanitize_text, shorten_names
from yrnode.model.traffic_check import TrafficCheckOptions
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.commands import AppliedFileJson, ComparedFileJson
    from yrnode.interface.revisions import TargetJson


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", nargs="?", help="the new cluster file (default: that of --config)")
    parser.add_argument("--revision", type=parse_revision, metavar="N", help="apply a previous revision again")
    parser.add_argument(
        "--dry-run", action="store_true", help="show the changes and their effects, but do not apply them"
    )
    parser.add_argument("--rollout", action="store_true", help="then run yrnode rollout")
    add_traffic_options(parser)
    parser.add_argument(
        "--filter",
        action="store_true",
        help="turn on the port filter in a cluster from 0.7.0 or earlier; the ranks and the cache need a rollout",
    )
    parser.add_argument(
        "--local",
        action="store_true",
        help="only on this node, while it is stopped: for addresses, ports and other keys of etcd",
    )
    parser.add_argument(
        "--secure",
        action="store_true",
        help="with --local: turn on etcd's certificates and the cache's keys in a cluster from 0.6.0 or earlier; "
        "the default of FILE is then the current revision",
    )


def run(args: argparse.Namespace) -> int:
    """Return 1 if a node rejects the revision, which is the current one nevertheless.

    With `--rollout`, also if a target has failed with these settings before, so that a repeated job does not pass.
    """
    if args.revision and (args.file or args.local):
        raise UsageError("yrnode apply: --revision cannot be combined with FILE or --local")
    if args.secure and not args.local:
        local = "or stop all nodes, and run on each: yrnode apply --local --secure"
        raise UsageError(f"yrnode apply: --secure needs a stop of the cluster; run {SECURE_COMMAND}, {local}")
    if args.local and (args.rollout or args.filter):
        option = "--rollout" if args.rollout else "--filter"
        raise UsageError(f"yrnode apply: {option} needs a running yrnode, and --local a stopped one")
    if read_traffic_options(args) != TrafficCheckOptions() and not args.rollout:
        raise UsageError("yrnode apply: --traffic-check and --traffic-timeout need --rollout")
    if args.local:
        # Imported here, because it loads most of the daemon.
        from yrnode.cli.apply_local import apply_locally

        # The node's own file may be older than the current revision.
        return apply_locally(args, **({} if args.secure and not args.file else _build_request(args)))
    body = _build_request(args) | ({"filter": True} if args.filter else {})
    client = DaemonClient(locate_daemon(args, warn=False), APPLY_TIMEOUT_S)
    result: ComparedFileJson = client.post("/control/apply", {**body, "dry_run": True})
    rejected: dict[str, str] = {}
    print_progress(args, *_format_comparison(result), *result["replacements"])
    if result["changed"] and not args.dry_run:
        require_confirmation(args, "apply", f"Apply as revision {result['revision']}?")
        applied: AppliedFileJson = client.post(
            "/control/apply", {**body, "compared": result["compared"]["id"] if result["compared"] else ""}
        )
        print_progress(
            args, *_format_answers(applied, [] if args.rollout else rollout.read_config(client)["targets"])
        )
        rejected = applied["rejected"]
        result = applied
    if args.rollout and not args.dry_run and not rejected:
        result["rollout"] = rollout.roll_out_pending(args, client)
    print_json(args, result)
    has_skipped = "rollout" in result and result["rollout"]["skipped"]
    return 1 if rejected or has_skipped else 0


def _build_request(args: argparse.Namespace) -> dict[str, Any]:
    if args.revision:
        return {"number": args.revision}
    file = args.file or find_file(args.config)
    if lines := find_world_writable_files(Path(file)):
        raise UsageError(*lines)
    return {"file": file, "text": read_cluster_file(file).text}


def _format_comparison(result: ComparedFileJson) -> list[str]:
    compared = result["compared"]
    changes = format_changes(result["changes"])
    warnings = [f"  {sanitize_text(warning)}" for warning in result["warnings"]]
    if not result["changed"]:
        return [f"no change: {result['file']} equals revision {result['revision']}, the current one", *warnings]
    if compared is None:
        return [f"{result['file']} is the first revision of this cluster", *changes, *warnings]
    age = format_time_span(max(0.0, time.time() - compared["applied_at"]))
    origin = f"applied by {compared['applied_by']}, {age} ago"
    title = f"{result['file']}, compared with revision {compared['number']} ({origin}):"
    lines = [title, *(changes or ["  no value has changed"]), *warnings]
    if older := result["older_revision"]:
        age = f"this file is revision {older}, older than the current one"
        advice = "For the current text, with its secrets redacted, run: yrnode config show"
        lines.append(f"{age}: it undoes the later changes. {advice}")
    return lines


def _format_answers(result: AppliedFileJson, targets: list[TargetJson]) -> list[str]:
    accepted = result["accepted"]
    rejected = result["rejected"]
    unanswered = result["unanswered"]
    count = len(accepted) + len(rejected) + len(unanswered)
    share = f"{len(accepted)} of {count} {'node' if count == 1 else 'nodes'}"
    title = f"revision {result['revision']} is current, accepted by {share}."
    by_problem = group_pairs((problem, node) for node, problem in rejected.items())
    lines = [f"  rejected by {shorten_names(nodes)}: {problem}" for problem, nodes in by_problem.items()]
    if unanswered:
        lines.append(
            f"  no response from {shorten_names(unanswered)}: absent or still checking; a rollout there needs one"
        )
    if rejected:
        return [title, *lines, "Nothing was restarted. Correct that on the node, or apply a corrected file."]
    due = (target for target in targets if target["pending"] and not target["fenced_nodes"])
    pending = " ".join(dict.fromkeys(target["name"] for target in due))
    return [f"{title} Next: yrnode rollout {pending}" if pending else title, *lines]

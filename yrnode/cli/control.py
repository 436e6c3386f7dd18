"""`yrnode start|stop|restart|pause|resume|fence TARGET`: shows what the request affects, asks, and sends it."""

import argparse
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any

from yrnode.cli.argument_types import add_time_option, parse_time
from yrnode.cli.changes import print_progress
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.table import print_json, print_result
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.event import EventType
from yrnode.model.text import QUESTION_END, sanitize_text
from yrnode.model.timeouts import ACCEPT_TIMEOUT_S
from yrnode.model.units import format_time_span

REQUEST_TIMEOUT_S = 5.0
"""The timeout of a request to the daemon."""
APPLY_TIMEOUT_S = 180.0
"""How long the daemon may take to source the scripts of `env_from`, and to wait for the other nodes' responses."""
_EXTRA_TIMEOUTS_S = {"pause": ACCEPT_TIMEOUT_S, "resume": ACCEPT_TIMEOUT_S, "restart": 10.0}
"""By verb: for the other nodes to accept a pause, or to check their hosts."""
_POLL_PERIOD_S = 0.1
_RESTART_MARGIN_S = 60.0
"""The extra time to wait for a restart after a drain, in which the router may have to stop."""
_SUCCESSOR_TIMEOUT_S = 130.0
"""The time for two successors to start or fail, as that of an earlier restart may be pending."""
FormatImpact = Callable[[dict[str, Any]], list[str]]
_EFFECTS = {
    "pause": "suspends automatic starts, stops and restarts until yrnode resume; running components continue",
    "resume": "resumes automatic starts, stops and restarts",
    "fence": "declares it powered off, so that the other nodes no longer wait for it",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    verb = parser.prog.split()[-1]
    if verb == "fence":
        parser.add_argument("target", metavar="NODE", help="a node of the cluster file")
        parser.add_argument("--confirm-off", action="store_true", help="confirm that the node is powered off")
    elif verb in ("pause", "resume"):
        target = "a component, a group, or all: the whole cluster (default: all)"
        parser.add_argument("target", metavar="TARGET", nargs="?", default="all", help=target)
    else:
        node = "" if verb == "restart" else "a node (its ranks), "
        target = f"a component, a group, {node}all (the ranks of the whole cluster), or local (every component here)"
        parser.add_argument("target", metavar="TARGET", help=target)
    if verb == "restart":
        add_time_option(parser, "--drain", "1m", "how long to wait for in-flight requests; 0s restarts immediately")
        text = "skip the host checks, which refuse to stop a serving group that could not start again"
        parser.add_argument("--force", action="store_true", help=text)
    if verb == "stop":
        text = "first wait for in-flight requests, for at most this time (1m if none is given)"
        parser.add_argument("--drain", type=parse_time, nargs="?", const="1m", metavar="TIME", help=text)
    add_request_options(parser)


def add_request_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--reason", default="", metavar="TEXT", help="the reason to record in the events")
    parser.add_argument("--dry-run", action="store_true", help="show what the request affects, but do not send it")


def run(args: argparse.Namespace) -> int:
    """Return 0 once the daemon has accepted the request, 1 if it is not saved or an earlier one is in its way."""
    if args.verb == "fence" and not args.confirm_off:
        risk = "if it still runs, its ranks could disturb those that replace them"
        raise UsageError(f"fence {args.target}: {risk}; make sure that it is off, then add --confirm-off")
    client = DaemonClient(locate_daemon(args), _EXTRA_TIMEOUTS_S.get(args.verb, 0.0) + REQUEST_TIMEOUT_S)
    path = f"/control/{args.verb}"
    body = {"target": args.target, "reason": args.reason}
    if getattr(args, "drain", None) is not None:
        body["timeout_s"] = args.drain
    if getattr(args, "force", False):
        body["force"] = True
    if not confirm_request(args, client, path, body, format_impact):
        return 0
    result = client.post(path, body)
    if nodes := result.get("unconfirmed_nodes"):
        print(f"{args.verb}: not confirmed by {', '.join(nodes)}", file=sys.stderr)
    if result["drained_groups"]:
        _wait_until_drained(client, result)
    outcome = "accepted; follow it with: yrnode status --watch"
    if result["successors"]:
        _wait_for_successor(client, result)
        if result["successors"] == result["components"]:
            outcome = "the new relay serves, and the previous one finishes its requests"
    if obstacles := result["obstacles"]:
        outcome = f"accepted, but {'; '.join(obstacles)}"
    print_result(args, result, [f"{args.verb} {args.target}: {outcome}"])
    return report_saved(args.verb, result) or (1 if obstacles else 0)


def _wait_until_drained(client: DaemonClient, result: dict[str, Any]) -> None:
    """Wait until the stop or restart begins, and report aborted requests. The drain continues without the command."""
    verb = result["request"]
    groups = set(result["drained_groups"])
    deadline = time.monotonic() + result["drain_s"] + _RESTART_MARGIN_S
    while pending := groups.intersection(_list_draining(verb, status := client.get_json("/status"))):
        if time.monotonic() >= deadline:
            raise CommandFailed(f"{verb}: {', '.join(sorted(pending))} is still being drained; see yrnode status")
        time.sleep(_POLL_PERIOD_S)
    stopped = {name for name, request in status["operator_requests"].items() if not request["should_run"]}
    if verb == "stop" and result["target"] not in stopped and not groups <= stopped:
        raise CommandFailed("stop: cancelled by another request; see yrnode events")
    for event in client.get_json(f"/events?since={result['seq']}"):
        if event["type"] == EventType.DRAIN_TIMEOUT and event["target"] in (*groups, result["target"]):
            print(sanitize_text(f"{verb} {event['target']}: {event['message']}"), file=sys.stderr)


def _wait_for_successor(client: DaemonClient, result: dict[str, Any]) -> None:
    """Wait until the new relay serves. Raises CommandFailed if it does not."""
    [relay] = result["successors"]
    deadline = time.monotonic() + _SUCCESSOR_TIMEOUT_S
    while time.monotonic() < deadline:
        has_started = False
        for event in client.get_json(f"/events?since={result['seq']}"):
            kind = event["type"] if event["target"] == relay else None
            # An earlier restart may end first.
            has_started |= kind == EventType.SUCCESSOR_STARTING
            if has_started and kind == EventType.READY:
                return
            if has_started and kind == EventType.SUCCESSOR_FAILED:
                problem = ": ".join(filter(None, (event["message"], event.get("detail"))))
                raise CommandFailed(f"restart {relay}: the new relay {problem}; the previous relay keeps serving")
            if kind == EventType.STOPPING:
                raise CommandFailed(f"restart {relay}: the previous relay has stopped meanwhile: {event['message']}")
        time.sleep(_POLL_PERIOD_S)
    raise CommandFailed(f"restart {relay}: the new relay does not serve yet; see yrnode events")


def _list_draining(verb: str, status: dict[str, Any]) -> list[str]:
    if verb == "restart":
        return list(status["pending_restarts"])
    return [name for name, group in status["cluster_groups"].items() if group["state"] == "draining"]


def describe_unfinished(count: int) -> str:
    return "1 unfinished request" if count == 1 else f"{count} unfinished requests"


def format_impact(impact: dict[str, Any]) -> list[str]:
    """Describe what the request affects on this node and on others, how long it takes, and what it waits for."""
    verb = impact["request"]
    notes = list[str]()
    if verb in _EFFECTS:
        effect = _EFFECTS[verb]
    elif impact["components"]:
        effect = f"{verb}s {format_components(impact)}"
    elif impact["applies_without_components"]:
        effect = f"{verb}s ranks on other nodes" if impact["ranks"] else "affects no component of this node"
    else:
        effect = "nothing to do"
    lines = [f"{verb} {impact['target']}: {effect}", *format_extent(impact)]
    if verb in ("start", "restart") and impact["components"]:
        lines.append(format_start_time(impact["typical_s"]))
    if verb == "resume":
        notes.append(f"paused until now: {', '.join(impact['paused']) or 'nothing'}")
    if unhealthy := impact["unhealthy_components"]:
        notes.append(f"may restart at once: {', '.join(unhealthy)}")
    if drained := impact["drained_groups"]:
        limit = format_time_span(impact["drain_s"])
        notes.append(f"first waits up to {limit} for the unfinished requests of {', '.join(drained)}")
    elif count := impact["unfinished_requests"]:
        notes.append(f"may abort {describe_unfinished(count)}; --drain waits for them")
    elif impact["successors"] and not impact["ranks"]:
        notes.append("a new relay starts first, and the previous one gets the time of --drain for its requests")
    elif verb in ("stop", "restart") and impact["router_hands_over"] and not impact["ranks"]:
        notes.append("the router first finishes its requests, and another one gets the new ones")
    elif verb in ("stop", "restart") and (impact["ranks"] or "router" in impact["components"]):
        notes.append("does not wait for unfinished requests")
    if impact["postponed"]:
        notes.append("etcd is unavailable: until it is back, no group starts and other nodes do not get this request")
    notes += impact["cache_notes"]
    notes += impact["revision_notes"]
    notes += impact["check_notes"]
    notes += impact["obstacles"]
    return [*lines, *(f"  {note}" for note in notes)]


def format_components(impact: dict[str, Any]) -> str:
    """List the affected components of this node, the groups that restart with them, and the unaffected components."""
    coupled = impact["coupled_groups"]
    untouched = [name for name in impact["untouched"] if name not in impact["cache_users"]]
    return (
        ", ".join(impact["components"])
        + (f"; also restarts {', '.join(coupled)}" if coupled else "")
        + (f"; does not affect {', '.join(untouched)}" if untouched else "")
    )


def format_extent(impact: dict[str, Any]) -> list[str]:
    """Return the line that shows how many ranks on which nodes the request affects."""
    nodes = impact["nodes"]
    groups = impact["groups"]
    ranks = impact["ranks"]
    if not nodes or not groups:
        return []
    if impact["request"] == "fence":
        # `ranks` also counts those on other nodes.
        return [f"  groups that wait for it: {', '.join(groups)}"]
    count = f"{ranks} {'rank' if ranks == 1 else 'ranks'} of " if ranks else ""
    return [f"  in the cluster: {count}{', '.join(groups)} on {', '.join(nodes)}"]


def format_start_time(typical_s: float | None) -> str:
    usual = "not known, no start has been measured" if typical_s is None else f"usually {format_time_span(typical_s)}"
    return f"  time until ready: {usual}"


def report_saved(verb: str, result: Mapping[str, Any]) -> int:
    """Return 1 and print why if the daemon could not save the request."""
    error = result.get("save_error")
    if error:
        print(sanitize_text(f"{verb}: applied, but not saved ({error}): lost if yrnode restarts"), file=sys.stderr)
    return 1 if error else 0


def confirm_request(
    args: argparse.Namespace, client: DaemonClient, path: str, body: dict[str, Any], format_impact: FormatImpact
) -> bool:
    """Print what the request affects and ask for confirmation. Return whether to send the request."""
    impact = client.post(path, {**body, "dry_run": True})
    print_progress(args, *format_impact(impact))
    # A node without ranks can be stopped, but has nothing to drain.
    is_own_drain = args.verb == "drain" and not args.target
    applies_anyway = args.verb == "drill" or (not is_own_drain and impact["applies_without_components"])
    if args.dry_run or not (impact["components"] or applies_anyway or impact["obstacles"]):
        print_json(args, impact)
        return False
    # --confirm-off of a fence is a confirmation already.
    if args.verb != "fence":
        require_confirmation(args, args.verb, "Continue?")
    return True


def require_confirmation(args: argparse.Namespace, verb: str, question: str) -> None:
    """Ask the operator to confirm. Raises CommandFailed for a no, and UsageError if there is no terminal."""
    if args.yes:
        return
    if not sys.stdin.isatty():
        raise UsageError(f"{verb}: stdin is not a terminal; pass --yes to confirm")
    print(f"{question} {QUESTION_END}", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandFailed(f"{verb}: cancelled")

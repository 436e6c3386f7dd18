"""`yrnode drain`: removes a node's ranks from the router, waits for their requests to finish, and stops them."""

from __future__ import annotations

import argparse
import time
from typing import TYPE_CHECKING, Any

from yrnode.cli.argument_types import add_time_option
from yrnode.cli.changes import print_progress
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.control import add_request_options, confirm_request, format_extent, report_saved
from yrnode.cli.table import print_result
from yrnode.model.errors import CommandFailed
from yrnode.model.event import EventType
from yrnode.model.layout import CACHE_GROUP, RELAY, ROUTER
from yrnode.model.text import sanitize_text
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.commands import DrainResultJson
    from yrnode.interface.control import DrainImpactJson
    from yrnode.interface.status import DrainJson, StatusJson

_POLL_PERIOD_S = 0.5
_RESULTS = (EventType.DRAINED, EventType.DRAIN_TIMEOUT)
_CANCELLED = "drain: cancelled by another request, see yrnode events"
_NOT_STOPPED = "drain: not stopped in time; it continues, see yrnode status"
_MAX_STOP_S = 300.0
"""How long the ranks may take to stop after the drain."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", nargs="?", metavar="NODE", help="the node to drain (default: this one)")
    add_time_option(parser, "--timeout", "5m", "stop after this time even if requests are unfinished")
    add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    """Return 0 if all requests were finished, 1 if some were aborted. The drain continues if this command ends."""
    client = DaemonClient(locate_daemon(args))
    last_seq = max((int(event["seq"]) for event in client.get_json("/events?since=0")), default=0)
    own = client.get_json("/status")["node"]
    node = args.target or own
    args.target = "" if node == own else node
    path = "/control/drain"
    body = {"target": node, "reason": args.reason, "timeout_s": args.timeout}
    if not confirm_request(args, client, path, body, lambda impact: _format_impact(impact, args.timeout, own)):
        return 0
    result: DrainImpactJson = client.post(path, body)
    exit_code = report_saved("drain", result)
    if args.target:
        finished, message = _wait_for_other_node(client, args)
    else:
        event = _wait_until_stopped(client, result["components"], last_seq, args)
        finished, message = event["type"] == EventType.DRAINED, event["message"]
    outcome: DrainResultJson = {**result, "finished": finished, "reason": message}
    print_result(args, outcome, [sanitize_text(f"{node}: stopped; {message}")])
    return exit_code if finished else 1


def _format_impact(impact: dict[str, Any], timeout_s: float, own: str) -> list[str]:
    node = impact["target"]
    names = impact["components"] if node == own else [f"the ranks of {node}"]
    risks = [f"  {risk}" for risk in impact["risks"]]
    if not names:
        return [f"drain {node}: nothing to do", *risks]
    limit = format_time_span(timeout_s)
    lines = [f"drain {node}: stops {', '.join(names)} when their requests are finished, or after {limit}"]
    if impact["router"]:
        lines.append(f"  removed from the router at once: {', '.join(impact['router'])}")
    elif impact["ranks"]:
        lines.append("  yrnode does not manage the router: remove these ranks from yours now")
    if "router" in names:
        lines.append("  new requests go to another router, if the clients use router.address or a load balancer")
    lines += format_extent(impact)
    if impact["others"]:
        groups = ", ".join(impact["groups"])
        others = ", ".join(impact["others"])
        lines.append(f"  a group stops as a whole: {groups} also stops on {others} and waits for {node}")
    return [*lines, *risks, f"  to start again: yrnode start {node}"]


def _wait_until_stopped(
    client: DaemonClient, names: list[str], last_seq: int, args: argparse.Namespace
) -> dict[str, Any]:
    """Print the progress. Return the event that ended the drain, once the components have stopped."""
    deadline = time.monotonic() + args.timeout + _MAX_STOP_S
    last_progress = ""
    while time.monotonic() < deadline:
        status: StatusJson = client.get_json("/status")
        events = client.get_json(f"/events?since={last_seq}")
        results = (e for e in reversed(events) if e["type"] in _RESULTS and e["target"] == status["node"])
        event: dict[str, Any] | None = next(results, None)
        drain = status["drain"]
        components = status["components"]
        if drain and (progress := _format_progress(drain)) != last_progress:
            print_progress(args, progress)
            last_progress = progress
        # The router runs again if the other routers' nodes are drained too.
        stopping = (name for name in names if name in components and not _is_needed_router(name, status))
        states = [components[name]["state"] for name in stopping]
        if event is not None and all(state in ("stopped", "failed") for state in states):
            return event
        if event is None and not drain and last_progress:
            raise CommandFailed(_CANCELLED)
        time.sleep(_POLL_PERIOD_S)
    raise CommandFailed(_NOT_STOPPED)


def _is_needed_router(name: str, status: StatusJson) -> bool:
    return name in (ROUTER, RELAY) and status["components"][name]["should_run"]


def _wait_for_other_node(client: DaemonClient, args: argparse.Namespace) -> tuple[bool, str]:
    """Wait until another node is drained. Return whether all requests finished, and a text for that outcome.

    Its events are not known here, but a drain that ends before its time limit has finished all requests.
    """
    limit = time.monotonic() + args.timeout
    finished = False
    while time.monotonic() < limit + _MAX_STOP_S:
        status: StatusJson = client.get_json("/status")
        request = status["operator_requests"].get(args.target)
        phases = {
            name: phase for name, phase in status["nodes"][args.target]["phases"].items() if name != CACHE_GROUP
        }
        if status["nodes"][args.target]["state"] == "absent":
            raise CommandFailed(f"drain: {args.target} no longer reports; see yrnode status")
        if request and not request["should_run"]:
            command = request["command"]
            if command is None or command["verb"] != "drain":
                raise CommandFailed(_CANCELLED)
            finished = finished or time.monotonic() < limit - _POLL_PERIOD_S
            if all(phase in ("stopped", "failed") for phase in phases.values()):
                return finished, "all requests finished" if finished else "timeout reached; requests may be aborted"
        elif any(status["cluster_groups"][name]["state"] not in ("draining", "stopped") for name in phases):
            raise CommandFailed(_CANCELLED)
        time.sleep(_POLL_PERIOD_S)
    raise CommandFailed(_NOT_STOPPED)


def _format_progress(drain: DrainJson) -> str:
    if not drain["deregistered"]:
        return f"not yet removed from the router: {drain['detail']}"
    count = drain["unfinished_requests"]
    return f"unfinished requests: {count}" if count is not None else f"waiting: {drain['detail']}"

"""`yrnode events`: what happened on this node, and why."""

import argparse
import itertools
import json
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import fields
from datetime import datetime
from pathlib import Path
from typing import Any

from yrnode.cli import broken_pipe
from yrnode.cli.argument_types import MOMENT_HELP, parse_count, parse_moment
from yrnode.cli.client import DaemonClient, DaemonUnreachable, locate_daemon
from yrnode.cli.names import reject_unknown_name
from yrnode.model.event import Event, EventType
from yrnode.model.layout import is_group_member
from yrnode.model.text import sanitize_text

_RECONNECT_PERIOD_S = 0.5
_DEFAULT_EVENTS = 50
_MAX_SAVED_EVENTS = 2000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    names = "show only the events of a component, a node, an incident, or a group with its members and incidents"
    parser.add_argument("name", nargs="?", metavar="NAME", help=names)
    parser.add_argument("-f", dest="follow", action="store_true", help="follow new events until Ctrl-C")
    parser.add_argument("--since", type=parse_moment, metavar="TIME", help=f"show all events after {MOMENT_HELP}")
    parser.add_argument("--after", type=int, metavar="N", help="show all events after number N")
    parser.add_argument("-n", type=parse_count, metavar="N", help=f"the last N events (default: {_DEFAULT_EVENTS})")


def run(args: argparse.Namespace) -> int:
    """Print one event in each line. Without a daemon they are read from its events file."""
    location = locate_daemon(args)
    after = max(args.after or 0, 0)
    client = DaemonClient(location)
    name = None if args.name == location.node else args.name

    def is_selected(event: dict[str, Any]) -> bool:
        return event["seq"] > after and (not name or name in _list_names(event))

    try:
        events = client.get_json(f"/events?since={0 if name else after}")
        if name and not any(name in _list_names(event) for event in events):
            reject_unknown_name(name, client.get_json("/status"))
    except DaemonUnreachable as e:
        events = [event.to_dict() for event in _read_saved_events(location.state_dir) if event.seq > after]
        if not events and not args.follow:
            raise
        print(f"{e}; these events are from its file", file=sys.stderr)
    earliest = args.since or 0.0
    shown = [event for event in events if is_selected(event) and event["at"] >= earliest]
    count = _DEFAULT_EVENTS if (args.n, args.after, args.since) == (None, None, None) else args.n
    _print_events(shown if count is None else shown[max(0, len(shown) - count) :], args.output)
    if args.follow:
        broken_pipe.exit_on_broken_pipe()
        _follow_events(client, events[-1]["seq"] if events else after, is_selected, args.output)
    return 0


def _read_saved_events(state_dir: Path) -> list[Event]:
    # Imported here, because they load pydantic.
    from yrnode.compat.migration.event_log import convert_event_log
    from yrnode.compat.migration.format_mark import reject_later_format
    from yrnode.telemetry.event_file import EVENTS_FILE, read_events

    reject_later_format(state_dir)
    saved = read_events(state_dir / EVENTS_FILE, _MAX_SAVED_EVENTS)
    return [*itertools.chain(*convert_event_log(state_dir).values()), *saved]


def _list_names(event: dict[str, Any]) -> set[str]:
    """Return the names of the components, groups, nodes and the incident that an event is about."""
    names = {event["target"], event.get("culprit", ""), event.get("culprit_node", "")}
    if summary := event.get("incident"):
        names |= {affected["name"] for affected in summary["affected"]}
        names |= {cause[key] for cause in summary["incident"]["culprits"] for key in ("component", "node")}
    groups = {name.split("/")[1] for name in names if is_group_member(name)}
    return names | groups | ({"cache"} if names & {"worker", "coordinator"} else set())


def _follow_events(
    client: DaemonClient, last_seq: int, is_selected: Callable[[dict[str, Any]], bool], output: str
) -> None:
    """Print new events for ever. When the daemon restarts, reconnect without losing any."""
    is_reported = False
    while True:
        try:
            for event in client.stream_events(f"/events?since={last_seq}"):
                is_reported = False
                if event is not None:
                    _print_events([event] if is_selected(event) else [], output)
                    last_seq = event["seq"]
        except DaemonUnreachable as e:
            if not is_reported:
                print(f"{e}; waiting for it", file=sys.stderr)
            is_reported = True
        time.sleep(_RECONNECT_PERIOD_S)


def _print_events(events: Iterable[dict[str, Any]], output: str) -> None:
    for event in events:
        print(json.dumps(event) if output == "json" else format_event(event))
    sys.stdout.flush()


def format_event(event: dict[str, Any]) -> str:
    """Format an event as its local time, its number, and the same line as in the daemon's log."""
    values = {field.name: event[field.name] for field in fields(Event) if field.name in event}
    try:
        line = Event(**{**values, "type": EventType(event["type"])}).format_line()
    except ValueError:
        # Not the name of an event type.
        line = f"{event['target']} {event['type']}: {event['message']}"
    at = datetime.fromtimestamp(event["at"]).isoformat(" ", timespec="milliseconds")
    return f"{at} #{event['seq']} {sanitize_text(line)}"

"""`yrnode incidents`: the interruptions that this node has seen, their causes, and where the time went."""

from __future__ import annotations

import argparse
import math
import os
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

from yrnode.api.card_text import format_line, list_card_lines
from yrnode.api.cards import format_incident_length
from yrnode.api.timestamps import format_local_time
from yrnode.cli.argument_types import MOMENT_HELP, parse_count, parse_moment
from yrnode.cli.client import DaemonClient, locate_daemon, read_availability
from yrnode.cli.events import format_event
from yrnode.cli.status_summary import WRITER
from yrnode.cli.table import format_seconds, format_table, print_result
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.incidents import CurrentIncidentJson, IncidentFactsJson, OpenIncidentJson, PastIncidentJson
    from yrnode.interface.outputs import Incidents, Timeline

TITLES = ("incident", "state", "began", "length", "cause")
_DEFAULT_COUNT = 20
_STEPS = {
    "detected": "detect",
    "machine-present": "wait for a machine",
    "recovery-ended": "engine recovery",
    "stopped": "stop",
    "cleaned-up": "clean",
    "started": "wait",
    "ready": "start",
    "routed": "route",
}
"""Maps each phase of an incident, in order, to the name of the step that ends with it."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help="one incident with its timeline, for example serve/5")
    parser.add_argument(
        "--since", type=parse_moment, metavar="TIME", help=f"show all incidents that ended after {MOMENT_HELP}"
    )
    parser.add_argument("-n", type=parse_count, metavar="N", help=f"the last N incidents (default: {_DEFAULT_COUNT})")


def run(args: argparse.Namespace) -> int:
    """List the open incidents, then the past ones, newest first."""
    client = DaemonClient(locate_daemon(args))
    if args.name:
        print_incident(args, client)
        return 0
    since = args.since or 0.0
    count = _DEFAULT_COUNT if args.n is None and args.since is None else args.n
    incidents = [incident for incident in client.get_json("/incidents") if _compute_end(incident) >= since][:count]
    lines = _format_list(incidents) if incidents else ["no incidents"]
    print_result(args, incidents, lines + _describe_outages(client, since) if args.output == "text" else ())
    return 0


def _compute_end(incident: IncidentFactsJson) -> float:
    end = datetime.fromisoformat(incident["began_at"]).timestamp() + incident["duration_s"]
    return math.inf if incident["state"] == "open" else end


def _describe_outages(client: DaemonClient, since: float) -> list[str]:
    """Return a line with the whole time for which the cluster did not serve, which the incidents may not show.

    Planned outages are not incidents, and this node lacks the incidents of the time when it was off.
    """
    report = read_availability(client, since)
    if report["percent"] in (None, 100):
        return []
    planned_s = report["not_serving"]["planned_s"]
    total = format_seconds(report["not_serving"]["unplanned_s"] + planned_s)
    planned = f" ({format_seconds(planned_s)} planned)" if planned_s else ""
    began = format_local_time(report["since"], report["until"])
    return ["", f"the cluster did not serve for {total}{planned} since {began}; see yrnode availability"]


def print_incident(args: argparse.Namespace, client: DaemonClient) -> Timeline:
    """Print and return the incident `args.name`. UsageError if there is none."""
    incident: Timeline = client.get_json(f"/incidents?name={quote(os.fsencode(args.name), safe='')}")
    if incident["state"] == "open":
        card = WRITER.write_open_incident(cast("OpenIncidentJson", incident))
    else:
        card = WRITER.write_past_incident(incident)
    facts = [*list_card_lines(card, datetime.now(timezone.utc).isoformat()), *describe_steps(incident)]
    lines = [f"incident {incident['name']}: {incident['state']}", *(f"  {sanitize_text(fact)}" for fact in facts)]
    # The type describes the JSON of events by the class that they are made of.
    events = cast("list[dict[str, Any]]", incident["timeline"])
    print_result(args, incident, [*lines, "", *map(format_event, events)])
    return incident


def describe_steps(incident: CurrentIncidentJson | PastIncidentJson) -> list[str]:
    """Describe the time that each step of an incident took, and the phases of the start that ended last."""
    ends = {step: incident["phases"][phase] for phase, step in _STEPS.items() if phase in incident["phases"]}
    if ends and incident["duration_s"] - max(ends.values()) >= 1:
        ends["wait for other nodes"] = incident["duration_s"]
    steps = []
    previous_s = 0.0
    for step, end_s in ends.items():
        seconds = max(0.0, end_s - previous_s)
        steps.append(f"{step} {format_seconds(seconds)}")
        previous_s += seconds
    lines = [f"time spent: {', '.join(steps)}"] if steps else []
    for start in incident["starts"][:1]:
        if phases := ", ".join(f"{phase} {format_seconds(seconds)}" for phase, seconds in start["phases"].items()):
            lines.append(f"start of {start['rank']}: {phases}")
    return lines


def _format_list(incidents: Incidents) -> list[str]:
    rows = []
    now = datetime.now(timezone.utc).isoformat()
    compared: set[str] = set()
    for incident in incidents:
        began = format_local_time(incident["began_at"], now)
        length = format_incident_length(incident)
        rows.append((incident["name"], incident["state"], began, length, incident["cause"]))
        lines = describe_steps(incident)
        if request := incident["deadly_request"]:
            lines.insert(0, f"caused by request {request}")
        # The newest incident of a series has its patterns.
        if (repetition := incident["repetition"]) and incident["name"] not in compared:
            compared.update(repetition["incidents"])
            lines += [format_line(line, now) for line in WRITER.list_patterns(repetition)]
            lines.append(repetition["advice"]["text"])
        rows += [(" ", " ", " ", " ", line) for line in lines]
    return format_table(TITLES, rows)

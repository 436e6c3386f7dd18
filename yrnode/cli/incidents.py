"""`yrnode incidents`: the interruptions that this node has seen, their causes, and where the time went."""

import argparse
import os
from datetime import datetime, timezone
from urllib.parse import quote

from yrnode.cli.argument_types import parse_count
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.events import format_event
from yrnode.cli.status_summary import Json, describe_incident, describe_patterns, format_incident_length
from yrnode.cli.table import format_local_time, format_seconds, format_table, print_result, sanitize_text

_STEPS = {
    "detected": "detect",
    "recovery-ended": "engine recovery",
    "stopped": "stop",
    "cleaned-up": "clean",
    "started": "wait",
    "ready": "start",
    "routed": "route",
}
"""By phase of an incident, in order: the step that ends with it."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help="one incident with its timeline, for example serve/5")
    parser.add_argument("-n", type=parse_count, default=20, metavar="N", help="the last N incidents (default: 20)")


def run(args: argparse.Namespace) -> int:
    """List the open incidents, then the past ones, newest first."""
    client = DaemonClient(locate_daemon(args))
    if args.name:
        print_incident(args, client)
    else:
        incidents = client.get_json("/incidents")[: args.n]
        print_result(args, incidents, _format_list(incidents) if incidents else ["no incidents"])
    return 0


def print_incident(args: argparse.Namespace, client: DaemonClient) -> Json:
    """Print and return the incident `args.name`. UsageError if there is none."""
    incident: Json = client.get_json(f"/incidents?name={quote(os.fsencode(args.name), safe='')}")
    facts = [*describe_incident(incident, datetime.now(timezone.utc).isoformat()), *describe_steps(incident)]
    lines = [f"incident {incident['name']}: {incident['state']}", *(f"  {sanitize_text(fact)}" for fact in facts)]
    print_result(args, incident, [*lines, "", *map(format_event, incident["timeline"])])
    return incident


def describe_steps(incident: Json) -> list[str]:
    """The measured steps, and the phases of the start that ended last. The remainder includes other nodes."""
    ends = {step: incident["phases"][phase] for phase, step in _STEPS.items() if phase in incident["phases"]}
    if ends and incident["duration_s"] - max(ends.values()) >= 1:
        ends["remainder"] = incident["duration_s"]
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


def _format_list(incidents: list[Json]) -> list[str]:
    rows = []
    now = datetime.now(timezone.utc).isoformat()
    compared: set[str] = set()
    for incident in incidents:
        began = format_local_time(incident["began_at"], now)
        length = format_incident_length(incident)
        rows.append((incident["name"], incident["state"], began, length, incident["cause"]))
        lines = describe_steps(incident)
        # The newest incident of a series has its patterns.
        if (repetition := incident.get("repetition")) and incident["name"] not in compared:
            compared.update(repetition["incidents"])
            lines += [*describe_patterns(repetition, now), repetition["advice"]["text"]]
        rows += [(" ", " ", " ", " ", line) for line in lines]
    return format_table(("incident", "state", "began", "length", "cause"), rows)

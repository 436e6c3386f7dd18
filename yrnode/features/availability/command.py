"""`yrnode availability`: for how long the cluster did not serve, or was reduced, and why."""

from __future__ import annotations

import argparse
from datetime import datetime
from typing import TYPE_CHECKING

from yrnode.api.timestamps import format_local_time
from yrnode.cli.argument_types import MOMENT_HELP, parse_count, parse_moment, resolve_until
from yrnode.cli.client import DaemonClient, locate_daemon, read_availability
from yrnode.cli.status_tables import build_relay_table
from yrnode.cli.table import format_seconds, format_table, print_result
from yrnode.model.errors import UsageError
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.availability import AvailabilityJson, IntervalJson


def add_arguments(parser: argparse.ArgumentParser) -> None:
    since = f"start time: {MOMENT_HELP} (default: 7d)"
    parser.add_argument("--since", type=parse_moment, default="7d", metavar="TIME", help=since)
    parser.add_argument(
        "--until", type=parse_moment, metavar="TIME", help="end time, in the same format (default: now)"
    )
    parser.add_argument(
        "-n", type=parse_count, default=30, metavar="N", help="list the last N intervals (default: 30)"
    )


def run(args: argparse.Namespace) -> int:
    until = resolve_until(args)
    if until == args.since:
        raise UsageError("yrnode availability: --until is not after --since; use an earlier --since")
    report = read_availability(DaemonClient(locate_daemon(args)), args.since, until)
    print_result(args, report, format_report(report, args.n))
    return 0


def format_report(report: AvailabilityJson, count: int) -> list[str]:
    title = sanitize_text(f"cluster {report['cluster']}")
    notes = ["etcd is unavailable: other nodes may have recorded more"] if report["may_be_incomplete"] else []
    if not report["intervals"]:
        return [f"{title}: no record of this time; the history begins when the cluster first serves", *notes]
    window = " to ".join(
        f"{datetime.fromisoformat(at).astimezone():%F %T}" for at in (report["since"], report["until"])
    )
    lines = [f"{title}: {_describe_percent(report)} from {window}", *_describe_requests(report), *notes]
    lines += ["", *_format_totals(report)]
    if relays := report["relays"]:
        table = build_relay_table(relays)
        lines += ["", *format_table(table.columns, table.rows)]
    disturbed = [interval for interval in reversed(report["intervals"]) if interval["state"] != "serving"]
    if rows := [_format_interval(interval) for interval in disturbed[:count]]:
        lines += ["", *format_table(("began", "length", "state", "kind", "affected", "cause"), rows)]
    if len(disturbed) > count:
        lines.append(f"{len(disturbed) - count} earlier ones are not listed; add -n {len(disturbed)}")
    return lines


def _describe_percent(report: AvailabilityJson) -> str:
    if report["percent"] is None:
        return "availability unknown"
    unplanned = report["percent_without_planned"]
    note = "" if unplanned in (None, report["percent"]) else f" ({unplanned:g} % without planned outages)"
    return f"{report['percent']:g} % available{note}"


def _describe_requests(report: AvailabilityJson) -> list[str]:
    """Return a line with the requests in flight on failed components."""
    count = report["requests_in_flight"]
    parts = [str(count)] if count else []
    if unknown := report["incidents_without_count"]:
        parts.append(f"an unknown number in {unknown} incident{'s' if unknown > 1 else ''}")
    return [f"requests in flight on failed components: {', and '.join(parts)}"] if parts else []


def _format_totals(report: AvailabilityJson) -> list[str]:
    def format_minutes(seconds: float) -> str:
        return f"{seconds / 60:.1f}" if seconds >= 6 or not seconds else f"{seconds / 60:.2f}"

    rows = []
    for name, time in (("not serving", report["not_serving"]), ("reduced", report["reduced"])):
        seconds = (time["unplanned_s"] + time["planned_s"], time["unplanned_s"], time["planned_s"])
        rows.append((name, *map(format_minutes, seconds)))
    rows.append(("serving", format_minutes(report["serving_s"]), " ", " "))
    rows.append(("unknown", format_minutes(report["unknown_s"]), " ", " "))
    return format_table(("state", "minutes", "unplanned", "planned"), rows)


def _format_interval(interval: IntervalJson) -> tuple[str, ...]:
    cause = interval["cause"]
    kind = "planned" if interval["planned"] else "unplanned"
    return (
        format_local_time(interval["since"], datetime.now().astimezone().isoformat()),
        format_seconds(interval["duration_s"]),
        interval["state"].replace("-", " "),
        "" if interval["state"] == "unknown" else kind,
        ", ".join(cause["affected"]) if cause else "",
        ": ".join(filter(None, (cause["incident"], cause["text"]))) if cause else "",
    )

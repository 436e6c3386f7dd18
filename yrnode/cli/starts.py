"""`yrnode starts`: where the starts of this node's ranks spend their time, compared with earlier ones."""

from __future__ import annotations

import argparse
from datetime import datetime, timezone
from typing import TYPE_CHECKING

from yrnode.api.timestamps import format_local_time
from yrnode.cli.argument_types import parse_count
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.table import format_seconds, format_table, print_result
from yrnode.model.errors import UsageError
from yrnode.model.rank_start import StartPhase
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.starts import RankStartsJson, StartJson, TypicalStartJson

# A phase is longer than usual if it exceeds its typical time by this factor and by this many seconds.
MIN_INCREASE_FACTOR = 1.2
MIN_INCREASE_S = 2.0
_PHASES = [phase.value for phase in StartPhase]
TITLES = ("generation", "began", "incident", "outcome", "total", *_PHASES)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help="a rank or a group (default: all ranks of this node)")
    parser.add_argument("-n", type=parse_count, default=5, metavar="N", help="the last N starts of each (default: 5)")


def run(args: argparse.Namespace) -> int:
    found: dict[str, RankStartsJson] = DaemonClient(locate_daemon(args)).get_json("/starts")
    ranks: dict[str, RankStartsJson] = {
        name: {**rank, "starts": rank["starts"][: max(1, args.n)]}
        for name, rank in found.items()
        if args.name in (None, name, rank["group"])
    }
    if args.name and not ranks:
        raise UsageError(f"no start of {sanitize_text(args.name)} on this node; for all starts, run yrnode starts")
    lines = [line for name, rank in ranks.items() for line in ("", *format_rank(name, rank))]
    print_result(args, ranks, lines[1:] or ["no rank has started on this node"])
    return 0


def format_rank(name: str, rank: RankStartsJson) -> list[str]:
    """Format a rank's starts as a summary of the newest one, and a table of all."""
    starts = rank["starts"]
    typical = rank["typical"]
    now = datetime.now(timezone.utc).isoformat()
    rows = [
        (s["generation"], format_local_time(s["began_at"], now), s["incident"], s["outcome"], *_format_times(s))
        for s in starts
    ]
    if typical:
        rows.append(("usually", " ", " ", " ", *_format_times(typical)))
    summary = "; ".join((_describe_outcome(starts[0]), *_compare_phases(starts[0], typical)))
    table = format_table(TITLES, rows)
    return [sanitize_text(f"{name} {summary}"), *table]


def _format_times(start: StartJson | TypicalStartJson) -> list[str]:
    times = start["duration_s"], *map(start["phases"].get, _PHASES)
    return ["" if seconds is None else format_seconds(seconds) for seconds in times]


def _describe_outcome(start: StartJson) -> str:
    duration = format_seconds(start["duration_s"])
    phase = start["position"]["phase"]
    percent = start["position"]["percent"]
    position = phase if percent is None else f"{phase} ({percent} %)"
    if start["outcome"] == "starting":
        return f"starting for {duration}, now in {position}"
    return f"ready after {duration}" if start["outcome"] == "ready" else f"aborted after {duration}, in {position}"


def _compare_phases(start: StartJson, typical: TypicalStartJson | None) -> list[str]:
    phases = start["phases"]
    slowest = start["slowest_phase"]
    if slowest is None:
        return ["phases unknown: yrnode was restarted meanwhile, or vLLM's log does not show them"]
    summary = f"slowest phase: {slowest} ({format_seconds(phases[slowest])})"
    if typical is None:
        return [summary, "no previous start with this command line"]
    usual = dict.fromkeys(phases, 0.0) | typical["phases"]
    longer = [
        f"{phase} (+{format_seconds(seconds - usual[phase])})"
        for phase, seconds in phases.items()
        if seconds >= max(MIN_INCREASE_FACTOR * usual[phase], usual[phase] + MIN_INCREASE_S)
    ]
    return [summary, f"longer than usual: {', '.join(longer)}" if longer else "no phase much longer than usual"]

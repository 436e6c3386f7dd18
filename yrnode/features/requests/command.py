"""`yrnode requests`: search the open requests and the access logs of all relays, and report the usage."""

from __future__ import annotations

import argparse
import json
import math
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace

from pydantic import TypeAdapter, ValidationError

from yrnode.cli.argument_types import MOMENT_HELP, parse_count, parse_moment, resolve_until
from yrnode.cli.client import locate_daemon
from yrnode.cli.running_config import RunningConfig, find_cluster_of_other_node, find_running_config
from yrnode.cli.table import print_json, print_result, print_warnings
from yrnode.config.cluster import Cluster
from yrnode.features.requests import request_text
from yrnode.features.requests.cluster_search import list_problems, report_usage, search_cluster, search_own_node
from yrnode.features.requests.log_search import RequestQuery, UsageQuery, join_summaries
from yrnode.features.requests.usage_copies import list_relay_nodes
from yrnode.features.requests.usage_entries import select_latest
from yrnode.features.requests.usage_export import encode_export, merge_export
from yrnode.features.requests.usage_report import UsagePeriod, list_odd_midnights
from yrnode.features.requests.usage_text import describe_gap, describe_missing_nodes, format_usage
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.request_summary import RequestSummary, UsageReport
from yrnode.relay.protocol.request_id import clean_name

DEFAULT_LIMIT = 10
DEFAULT_OPEN_LIMIT = 100
DEFAULT_WINDOW_S = 3600.0
_LISTED_TIME = re.compile(r"(\d\d-\d\d )?\d\d:\d\d:\d\d")
_QUERY = TypeAdapter(RequestQuery)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", nargs="?", type=_parse_name, metavar="ID", help="an X-Request-Id, or a trace ID")
    since = f"{MOMENT_HELP} (default: 1h before the end; no limit for an ID and for open requests)"
    parser.add_argument("--since", type=parse_moment, metavar="TIME", help=since)
    parser.add_argument("--until", type=parse_moment, metavar="TIME", help="the end, in the same form (default: now)")
    parser.add_argument("--client", type=_parse_name, metavar="ADDRESS", help="only the requests from this address")
    parser.add_argument("--key", type=_parse_name, metavar="NAME", help="only the requests with this API key")
    parser.add_argument(
        "--usage", action="store_true", help="only the tokens by key and model, all of them, for billing"
    )
    parser.add_argument("--by-day", action="store_true", help="the tokens also for each day of this node's time zone")
    parser.add_argument("--open", action="store_true", help="only the requests that have not ended, oldest first")
    cancel = "end the open requests that ID, --client or --key selects, with an error that clients do not retry"
    parser.add_argument("--cancel", action="store_true", help=cancel)
    limit = f"the length of each list (default: {DEFAULT_LIMIT}, or {DEFAULT_OPEN_LIMIT} with --open and --cancel)"
    parser.add_argument("-n", type=parse_count, metavar="N", help=limit)
    query = "for other nodes: search only this node, with -o json"
    parser.add_argument("--query", type=_parse_query, metavar="JSON", help=query)
    parser.add_argument("--export", action="store_true", help="for backup: print the stored usage of all nodes")
    parser.add_argument("--merge", action="store_true", help="for restore: add such usage from stdin to this node's")
    parser.epilog = (
        "Without an ID, it lists the oldest open requests, the failed ones, the slowest ones, the clients that have "
        "used the most time, and the tokens of each API key. Other nodes are reached only with certificates."
    )


def run(args: argparse.Namespace) -> int:
    """Return 1 if no request has the ID, or if the result lacks the requests of a node."""
    if args.query:
        cluster = find_running_config(args).cluster if args.query.usage else None
        print_json(args, search_own_node(locate_daemon(args), cluster, args.query, cancel=args.cancel).to_json_data())
    elif args.export:
        _export_usage(_find_own_config(args))
    elif args.merge:
        changed = merge_export(sys.stdin.buffer.read(), _find_own_config(args).location.state_dir)
        print_result(args, {"changed": changed}, [f"merged the usage; new or changed entries: {changed}"])
    else:
        return _search(args)
    return 0


def _search(args: argparse.Namespace) -> int:
    query = _build_query(args)
    running = _find_own_config(args)
    relays = _list_relay_nodes(running.cluster, query)
    period = UsagePeriod(query.since, query.until, time.time(), query.key, args.by_day)
    results = search_cluster(running, query, cancel=args.cancel)
    summary = join_summaries((results[node].summary for node in relays), query.limit)
    has_usage = any(entry.rows for result in results.values() if result.usage for entry in result.usage.entries)
    if len(summary.missing_nodes) == len(relays) and not has_usage:
        node, error = next(iter(summary.missing_nodes.items()))
        source = "relay" if query.only_open else "usage" if args.usage else "access log"
        raise CommandFailed(f"no {source} can be read; that of {node}: {error}")
    if query.usage:
        return _print_period(args, query, summary, report_usage(results, relays, period))
    _warn_of_nodes(summary)
    if query.id and not (summary.count or summary.open_count):
        place = "is not open" if query.only_open else "is neither open nor in the access log; it may be too old"
        raise CommandFailed(f"request {query.id} {place}")
    if query.only_open:
        print_result(args, asdict(summary), request_text.format_open(summary, were_cancelled=args.cancel))
        return 1 if summary.missing_nodes else 0
    print_result(args, asdict(summary), request_text.format_matches(summary, running.cluster))
    return 0


def _print_period(args: argparse.Namespace, query: RequestQuery, summary: RequestSummary, report: UsageReport) -> int:
    if args.usage:
        report.gaps = [gap for gap in report.gaps if gap.lacks_tokens or query.client]
    if query.client:
        report.gaps = [replace(gap, lacks_tokens=True) for gap in report.gaps]
        print_warnings(["the tokens of one client come from the access logs, and reach back only as far as these"])
    summary = replace(summary, **vars(report))
    shown_gaps = report.gaps if args.usage else report.gaps[: query.limit]
    print_warnings(map(describe_gap, shown_gaps))
    if len(shown_gaps) < len(report.gaps):
        print_warnings([f"the period has {len(report.gaps)} gaps; -n shows more of them"])
    _warn_of_nodes(summary)
    if args.output == "json":
        # `asdict` would take longer for the days of a month than all the rest.
        print(json.dumps(report if args.usage else summary, default=vars))
    elif args.usage:
        print("\n".join(format_usage(report)))
    else:
        print("\n".join(request_text.format_overview(summary, query.since, query.limit)))
    return 1 if report.missing_nodes else 0


def _warn_of_nodes(summary: RequestSummary) -> None:
    print_warnings(describe_missing_nodes(summary))
    unread = summary.unread_relays
    print_warnings(f"the open requests of {node} are missing: {error}" for node, error in unread.items())


def _parse_name(text: str) -> str:
    """Parse an argument into the form that it has in the access log's records."""
    if name := clean_name(text):
        return name
    raise argparse.ArgumentTypeError("it is empty")


def _parse_query(text: str) -> RequestQuery:
    try:
        return _QUERY.validate_json(text)
    except ValidationError:
        raise argparse.ArgumentTypeError("it is not a valid query") from None


def _build_query(args: argparse.Namespace) -> RequestQuery:
    if args.cancel and not (args.id or args.client or args.key):
        raise UsageError("yrnode requests: --cancel needs an ID, --client or --key; --open lists the requests")
    only_open = args.open or args.cancel
    if (args.usage or args.by_day) and (args.id or only_open):
        raise UsageError("yrnode requests: --usage and --by-day are for a period; leave out ID, --open and --cancel")
    end = resolve_until(args)
    until = math.inf if end is None else end
    if end is not None and not args.usage and _LISTED_TIME.fullmatch(args.until.text):
        # A time that is copied from a list must include its request. Other ends are exact, or the sums of two
        # consecutive periods would share a second.
        until = math.nextafter(end + 1, 0)
    since = args.since
    if since is None and not (args.id or only_open):
        since = max(0.0, min(math.inf if end is None else end, time.time()) - DEFAULT_WINDOW_S)
    default_limit = DEFAULT_OPEN_LIMIT if only_open else DEFAULT_LIMIT
    limit = default_limit if args.n is None else args.n
    query = RequestQuery(limit, args.id or "", args.client or "", since or 0.0, until, args.key or "", only_open)
    if args.id or only_open:
        return query
    midnights = list_odd_midnights(query.since, min(until, time.time())) if args.by_day else ()
    return replace(query, usage=UsageQuery(args.usage, midnights))


def _find_own_config(args: argparse.Namespace) -> RunningConfig:
    if find_cluster_of_other_node(args):
        # All nodes give the same result.
        args = argparse.Namespace(config=args.config, node=None)
    return find_running_config(args)


def _list_relay_nodes(cluster: Cluster, query: RequestQuery) -> Sequence[str]:
    if not (cluster.router and (relays := list_relay_nodes(cluster))):
        raise UsageError(
            "requests: only a relay records requests; add a router, or router.relay to one with kind: command"
        )
    if not cluster.router.access_log_size and (query.client or not (query.usage and query.usage.is_alone)):
        print_warnings(["new requests are not logged, because router.access_log_size is 0"])
    return relays


def _export_usage(running: RunningConfig) -> None:
    results = search_cluster(running, RequestQuery(0, usage=UsageQuery(is_alone=True)))
    relays = list_relay_nodes(running.cluster)
    missing = {node: problem for node, problem in list_problems(results).items() if node in relays or not relays}
    # Delete in 0.9.0.
    earlier = (node for node in relays if node not in missing and not results[node].usage)
    missing |= dict.fromkeys(earlier, "it runs an earlier release, which keeps no sums")
    print_warnings(f"the latest usage of {node} is missing: {error}" for node, error in missing.items())
    entries = select_latest(entry for result in results.values() if result.usage for entry in result.usage.entries)
    for line in encode_export(entries, missing):
        print(line)

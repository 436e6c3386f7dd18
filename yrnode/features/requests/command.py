"""`yrnode requests`: search the open requests and the access logs of all relays. Each node searches its own."""

from __future__ import annotations

import argparse
import json
import math
import re
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from dataclasses import asdict, replace

from pydantic import TypeAdapter, ValidationError

from yrnode.cli.argument_types import MOMENT_HELP, parse_count, parse_moment, resolve_until
from yrnode.cli.client import DaemonLocation, locate_daemon
from yrnode.cli.configured_secrets import list_configured_secrets
from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.cli.running_config import RunningConfig, find_cluster_of_other_node, find_running_config
from yrnode.cli.table import print_json, print_result, print_warnings
from yrnode.config.cluster import Cluster
from yrnode.features.requests.log_search import (
    MIN_NODE_CLIENTS,
    RequestQuery,
    join_summaries,
    search_log,
    summarize_open,
)
from yrnode.features.requests.open_requests import find_open_requests
from yrnode.features.requests.request_text import describe_gap, format_matches, format_open, format_overview
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.redaction import Redactor
from yrnode.model.request_summary import RequestSummary
from yrnode.programs.known_secrets import list_running_secrets
from yrnode.relay.protocol import access_log
from yrnode.relay.protocol.request_id import clean_name
from yrnode.util import threads

DEFAULT_LIMIT = 10
DEFAULT_OPEN_LIMIT = 100
DEFAULT_WINDOW_S = 3600.0
TIMEOUT_S = 60.0
"""How long the search on one node may take. Its `log_dir` may not respond."""
_LISTED_TIME = re.compile(r"(\d\d-\d\d )?\d\d:\d\d:\d\d")
_QUERY = TypeAdapter(RequestQuery)
_SUMMARY = TypeAdapter(RequestSummary)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", nargs="?", type=_parse_name, metavar="ID", help="an X-Request-Id, or a trace ID")
    since = f"{MOMENT_HELP} (default: 1h before the end; no limit for an ID and for open requests)"
    parser.add_argument("--since", type=parse_moment, metavar="TIME", help=since)
    parser.add_argument("--until", type=parse_moment, metavar="TIME", help="the end, in the same form (default: now)")
    parser.add_argument("--client", type=_parse_name, metavar="ADDRESS", help="only the requests from this address")
    parser.add_argument("--key", type=_parse_name, metavar="NAME", help="only the requests with this API key")
    parser.add_argument("--open", action="store_true", help="only the requests that have not ended, oldest first")
    cancel = "end the open requests that ID, --client or --key selects, with an error that clients do not retry"
    parser.add_argument("--cancel", action="store_true", help=cancel)
    limit = f"the length of each list (default: {DEFAULT_LIMIT}, or {DEFAULT_OPEN_LIMIT} with --open and --cancel)"
    parser.add_argument("-n", type=parse_count, metavar="N", help=limit)
    query = "for other nodes: search only this node, with -o json"
    parser.add_argument("--query", type=_parse_query, metavar="JSON", help=query)
    parser.epilog = (
        "Without an ID, it lists the oldest open requests, the failed ones, the slowest ones, the clients that have "
        "used the most time, and the tokens of each API key. Other nodes are reached only with certificates."
    )


def run(args: argparse.Namespace) -> int:
    """Return 1 if no request has the ID, or if the lists lack the requests of a node."""
    if args.query:
        print_json(args, asdict(_search_own_node(locate_daemon(args), args.query, cancel=args.cancel)))
        return 0
    query = _build_query(args)
    running = _find_own_config(args)
    summary = join_summaries(_search_relays(running, query, cancel=args.cancel), query.limit)
    print_warnings(f"the requests of {node} are missing: {error}" for node, error in summary.missing_nodes.items())
    unread = summary.unread_relays
    print_warnings(f"the open requests of {node} are missing: {error}" for node, error in unread.items())
    if query.id and not (summary.count or summary.open_count):
        place = "is not open" if query.only_open else "is neither open nor in the access log; it may be too old"
        raise CommandFailed(f"request {query.id} {place}")
    if query.only_open:
        print_result(args, asdict(summary), format_open(summary, were_cancelled=args.cancel))
        return 1 if summary.missing_nodes else 0
    if query.id:
        print_result(args, asdict(summary), format_matches(summary, running.cluster))
        return 0
    print_warnings(map(describe_gap, summary.gaps[: query.limit]))
    print_result(args, asdict(summary), format_overview(summary, query.since, query.limit))
    return 1 if summary.missing_nodes else 0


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
    end = resolve_until(args)
    until = math.inf if end is None else end
    if end is not None and _LISTED_TIME.fullmatch(args.until.text):
        # A time that is copied from a list must include its request. Other ends are exact, or the sums of two
        # consecutive periods would share a second.
        until = math.nextafter(end + 1, 0)
    since = args.since
    if since is None and not (args.id or only_open):
        since = max(0.0, min(math.inf if end is None else end, time.time()) - DEFAULT_WINDOW_S)
    default_limit = DEFAULT_OPEN_LIMIT if only_open else DEFAULT_LIMIT
    limit = default_limit if args.n is None else args.n
    return RequestQuery(limit, args.id or "", args.client or "", since or 0.0, until, args.key or "", only_open)


def _find_own_config(args: argparse.Namespace) -> RunningConfig:
    if find_cluster_of_other_node(args):
        # All nodes give the same result.
        args = argparse.Namespace(config=args.config, node=None)
    return find_running_config(args)


def _search_relays(running: RunningConfig, query: RequestQuery, *, cancel: bool) -> list[RequestSummary]:
    cluster = running.cluster
    own = running.location.node
    searches = {
        node: threads.POOL.submit(_search_own_node, running.location, query, cancel=cancel)
        if node == own
        else threads.POOL.submit(_search_other_node, cluster, node, query, cancel=cancel)
        for node in _list_relay_nodes(cluster)
    }
    wait(searches.values(), TIMEOUT_S)
    summaries = [_get_summary(node, search) for node, search in searches.items()]
    if all(summary.missing_nodes for summary in summaries):
        [(node, error)] = summaries[0].missing_nodes.items()
        raise CommandFailed(f"no {'relay' if query.only_open else 'access log'} can be read; that of {node}: {error}")
    return summaries


def _list_relay_nodes(cluster: Cluster) -> Sequence[str]:
    router = cluster.router
    if router is None or router.relay is None:
        raise UsageError(
            "requests: only a relay records requests; add a router, or router.relay to one with kind: command"
        )
    if not router.access_log_size:
        print_warnings(["new requests are not logged, because router.access_log_size is 0"])
    return router.all_nodes


def _get_summary(node: str, search: Future[RequestSummary]) -> RequestSummary:
    if not search.done():
        return RequestSummary(missing_nodes={node: f"no result after {TIMEOUT_S:g} s; see yrnode status {node}"})
    try:
        return search.result()
    except PeerError as e:
        return RequestSummary(missing_nodes={node: e.reason})
    except (CommandFailed, UsageError) as e:
        return RequestSummary(missing_nodes={node: str(e)})


def _search_own_node(location: DaemonLocation, query: RequestQuery, *, cancel: bool) -> RequestSummary:
    # The log is read last, so that it has the requests that end meanwhile.
    parts = [_search_own_relay(location, query, cancel=cancel)]
    if not query.only_open:
        parts.append(_search_own_log(location, query))
    summary = join_summaries(parts, query.limit, MIN_NODE_CLIENTS)
    # A client may have put its key in the wrong place.
    redact = Redactor([*list_configured_secrets(location), *list_running_secrets(location.run_dir)])
    for request in (*summary.open, *summary.latest, *summary.failed, *summary.slowest):
        request.node = location.node
        request.id, request.api, request.model = map(redact, (request.id, request.api, request.model))
    return summary


def _search_own_relay(location: DaemonLocation, query: RequestQuery, *, cancel: bool) -> RequestSummary:
    # A request that has been open since before the period belongs to it too.
    matches = query.matches if query.only_open else replace(query, since=0.0).matches
    try:
        return summarize_open(find_open_requests(location.run_dir, matches, cancel=cancel))
    except CommandFailed as e:
        errors = {location.node: str(e)}
        return RequestSummary(missing_nodes=errors) if query.only_open else RequestSummary(unread_relays=errors)


def _search_own_log(location: DaemonLocation, query: RequestQuery) -> RequestSummary:
    try:
        return search_log(location.log_dir / access_log.DIRECTORY, location.node, query)
    except OSError as e:
        advice = "; use sudo" if isinstance(e, PermissionError) else ""
        raise CommandFailed(f"{e.filename or location.log_dir}: {e.strerror or e}{advice}") from None


def _search_other_node(cluster: Cluster, node: str, query: RequestQuery, *, cancel: bool) -> RequestSummary:
    client = PeerClient(cluster, "requests", f"run this command on {node}")
    method, path = ("POST", "/requests/cancel") if cancel else ("GET", "/requests")
    entries = list(client.stream(node, path, method, query=json.dumps(asdict(query))))
    try:
        [summary] = map(_SUMMARY.validate_python, entries)
    except ValueError:
        raise PeerError(node, "its response is invalid; run the command there") from None
    return summary

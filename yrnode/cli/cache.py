"""`yrnode cache`: the ranks' hit rates, on this node or on all, and the capacity of the external cache."""

from __future__ import annotations

import argparse
import http.client
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, cast

from yrnode.cli.argument_types import add_time_option
from yrnode.cli.client import DaemonClient, locate_daemon, read_response
from yrnode.cli.peer_client import PeerError
from yrnode.cli.running_config import find_running_config
from yrnode.cli.table import format_table, print_result
from yrnode.explain.status.cache_stats import (
    CACHE_PROBLEMS,
    MAX_WINDOW_S,
    MIN_WINDOW_S,
    BreakerState,
    CacheCounts,
    sum_counts,
)
from yrnode.model.cache_breaker import OPERATIONS
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.text import sanitize_text
from yrnode.model.units import format_time_span
from yrnode.programs.vllm.preflight.cache_capacity import CacheCapacity, compute_capacities, describe_capacities
from yrnode.util import threads

if TYPE_CHECKING:
    from yrnode.interface.cache import BreakerJson, CacheCallsJson
    from yrnode.interface.commands import CacheCapacityJson, ClusterCacheJson

TIMEOUT_S = 5.0
MAX_PARALLEL_QUERIES = 16
_COMMAND = "cache --all"
_OPEN_PORT = "set api.listen to an address that other nodes can reach"
_RATES = ("local_win", "ext_win", "eff_win", "local_total", "ext_total", "eff_total")
RATE_TITLES = ("node", "rank", *_RATES, "meaning")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_time_option(parser, "--window", "60s", "the time window for the recent hit rates, from 10s to 15m")
    parser.add_argument("--all", action="store_true", help="query all nodes of the cluster, and sum their hit rates")


def run(args: argparse.Namespace) -> int:
    """Print the hit rates. Return 1 if a rank does not use its external cache, or if a node does not respond."""
    if not MIN_WINDOW_S <= args.window <= MAX_WINDOW_S:
        raise UsageError("cache: --window: use a time from 10s to 15m")
    client = DaemonClient(locate_daemon(args))
    path = f"/cache?window={args.window:.0f}"
    answer = client.get_json(path)
    capacities = _read_capacities(args)
    capacity_json = {group: cast("CacheCapacityJson", asdict(each)) for group, each in capacities.items()}
    if args.all:
        answer = _add_other_nodes(answer, capacity_json, client, args, path)
    else:
        answer["capacity"] = capacity_json
    print_result(args, answer, format_text(answer, describe_capacities(capacities)))
    nodes = answer.get("nodes", {"": answer}).values()
    has_problem = any(rank["use"] in CACHE_PROBLEMS for node in nodes for rank in node.get("ranks", {}).values())
    return 1 if has_problem or any("error" in node for node in nodes) else 0


def _read_capacities(args: argparse.Namespace) -> dict[str, CacheCapacity]:
    """Compute the external cache's capacities, or return none if the cluster file or a model cannot be read.

    The hit rates are still shown then.
    """
    try:
        found = threads.call_with_timeout(lambda: compute_capacities(find_running_config(args).cluster), TIMEOUT_S)
    except (OSError, UsageError):
        return {}
    return found or {}


def _add_other_nodes(
    own: dict[str, Any],
    capacity: dict[str, CacheCapacityJson],
    client: DaemonClient,
    args: argparse.Namespace,
    path: str,
) -> ClusterCacheJson:
    from yrnode.api.cache_stats import format_hit_rates

    nodes = {own["node"]: own, **_query_other_nodes(client, args, path)}
    tokens = [rank["tokens"] for answer in nodes.values() for rank in answer.get("ranks", {}).values()]
    sums = (sum_counts(CacheCounts(**counts[period]) for counts in tokens) for period in ("window", "total"))
    return {
        "cluster": own["cluster"],
        "window_s": own["window_s"],
        "nodes": dict(sorted(nodes.items())),
        "all": format_hit_rates(*sums),
        "capacity": capacity,
    }


def format_text(answer: dict[str, Any], notes: Sequence[str] = ()) -> list[str]:
    """Format the hit rates of each rank and in total, the nodes that failed, notes, and the circuit breakers."""
    nodes = answer.get("nodes") or {answer["node"]: answer}
    ranks = [(node, name, rank) for node, one in nodes.items() for name, rank in one.get("ranks", {}).items()]
    rows = [
        (node, name, *("-" if rates[key] is None else f"{rates[key]:.1%}" for key in _RATES), rates.get("use"))
        for node, name, rates in (*ranks, ("", "all", answer["all"]))
    ]
    errors = [f"{node}: {sanitize_text(one['error'])}" for node, one in nodes.items() if "error" in one]
    period = f"win: the last {format_time_span(answer['window_s'])}; total: since the start of each rank"
    explanation = f"{period}; ext: share of the local misses; eff: local and external together"
    breakers = _format_breakers([(node, name, rank["breaker"]) for node, name, rank in ranks if rank.get("breaker")])
    return [*format_table(RATE_TITLES, rows), "", *errors, explanation, *notes, *breakers]


def _format_breakers(breakers: list[tuple[str, str, BreakerJson]]) -> list[str]:
    """Format a table of the ranks that have or should have a circuit breaker, and their last errors."""
    if not breakers:
        return []
    rows = []
    details = []
    for node, name, breaker in breakers:
        failures = (_format_failures(breaker["calls"].get(operation)) for operation in OPERATIONS)
        rows.append((node, name, breaker["state"], str(breaker["openings"]), *failures))
        if breaker["detail"]:
            label = "no breaker" if breaker["state"] == BreakerState.MISSING else "last error"
            details.append(sanitize_text(f"{name}: {label}: {breaker['detail']}"))
    header = ("node", "rank", "breaker", "openings", *(f"failed_{operation}s" for operation in OPERATIONS))
    return ["", *format_table(header, rows), *details]


def _format_failures(calls: CacheCallsJson | None) -> str:
    return f"{calls['failed']} of {calls['succeeded'] + calls['missed'] + calls['failed']}" if calls else "-"


def _query_other_nodes(client: DaemonClient, args: argparse.Namespace, path: str) -> dict[str, Any]:
    """Request `path` from each other node. Return by node its JSON, or `{"error": reason}`."""
    from yrnode.cli.peer_client import PeerClient
    from yrnode.config.layout import is_loopback

    status = client.get_json("/status")
    cluster = find_running_config(args).cluster
    addresses = {name: node.address for name, node in cluster.nodes.items() if name != status["node"]}

    def query(node: str) -> dict[str, Any]:
        api = (status["peers"].get(node) or {}).get("api")
        if not api:
            return {"error": "its yrnode is not registered, see yrnode status"}
        try:
            return dict(PeerClient(cluster, _COMMAND, _OPEN_PORT).get(node, path, TIMEOUT_S))
        except (UsageError, CommandFailed) as e:
            # An open port also works without certificates and without root.
            answer = _query_node(f"{cluster.cluster}/{node}", api, addresses[node], path)
            is_closed = is_loopback(api.rpartition(":")[0].strip("[]")) and not is_loopback(addresses[node])
            reason = e.reason if isinstance(e, PeerError) else str(e).removeprefix(f"{_COMMAND}: ")
            return {"error": reason} if is_closed and "error" in answer else answer

    with ThreadPoolExecutor(MAX_PARALLEL_QUERIES) as pool:
        return dict(zip(addresses, pool.map(query, addresses), strict=True))


def _query_node(node: str, api: str, address: str, path: str) -> dict[str, Any]:
    host, _, port = api.rpartition(":")
    host = host.strip("[]")
    if host in ("0.0.0.0", "::", ""):  # noqa: S104  not a listener
        host = address
    connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        answering_node = response.headers.get("Yrnode-Node")
        body = read_response(response)
        if answering_node != node:
            # By default each node's API listens on loopback only, where this node's own API answers.
            owner = answering_node or "a program other than yrnode"
            return {"error": f"{owner} responds on {api}; {_OPEN_PORT}"}
        data = json.loads(body)
        is_answer = response.status == 200 and isinstance(data, dict)
        return data if is_answer else {"error": f"{api}: HTTP {response.status}"}
    except (OSError, http.client.HTTPException, ValueError) as e:
        text = getattr(e, "strerror", None) or str(e) or type(e).__name__
        return {"error": f"{api}: {text}"}
    finally:
        connection.close()

"""Send a query to the nodes that have requests or usage, and join their results. Each node searches its own."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import asdict, dataclass, replace
from typing import Any

import msgspec
from pydantic import TypeAdapter

from yrnode.cli.client import DaemonLocation
from yrnode.cli.configured_secrets import list_configured_secrets
from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.cli.running_config import RunningConfig
from yrnode.config.cluster import Cluster
from yrnode.features.requests.log_search import (
    MIN_NODE_CLIENTS,
    RequestQuery,
    join_summaries,
    search_log,
    summarize_open,
)
from yrnode.features.requests.node_usage import NodeUsage, read_node_usage
from yrnode.features.requests.open_requests import find_open_requests
from yrnode.features.requests.usage_copies import list_keepers, list_relay_nodes
from yrnode.features.requests.usage_database import DatabaseError, Sender, open_database
from yrnode.features.requests.usage_report import UsagePeriod, build_report, convert_keys
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.redaction import Redactor
from yrnode.model.request_summary import LogGap, RequestSummary, UsageReport
from yrnode.programs.known_secrets import list_running_secrets
from yrnode.relay.protocol import access_log
from yrnode.util import threads

TIMEOUT_S = 60.0
"""How long the search on one node may take. Its `log_dir` may not respond."""
COPY_TIMEOUT_S = 3.0
"""How much longer a node may take that has only copies, if the relays' nodes have them too."""
UNKNOWN_MODEL = "(unknown)"
_SUMMARY = TypeAdapter(RequestSummary)


@dataclass
class NodeResult:
    """The result of one node. `usage` is None if the query needs none, or the node has failed or runs 0.7.0."""

    summary: RequestSummary
    usage: NodeUsage | None = None

    def to_json_data(self) -> dict[str, Any]:
        return asdict(self.summary) | {"usage": msgspec.to_builtins(self.usage)}


def search_cluster(running: RunningConfig, query: RequestQuery, *, cancel: bool = False) -> dict[str, NodeResult]:
    """Return the result of each node with a relay. For the usage, add this node and the other keepers."""
    senders = _list_own_senders(running.location) if query.usage and not query.client else {}
    results = _search_nodes(running, query, senders, cancel=cancel)
    if senders and not _has_own_usage(results[running.location.node]):
        # The other nodes have left out the entries of which this one has copies.
        return _search_nodes(running, query, {}, cancel=cancel)
    return results


def _search_nodes(
    running: RunningConfig, query: RequestQuery, senders: Mapping[str, Sender], *, cancel: bool
) -> dict[str, NodeResult]:
    cluster, own = running.cluster, running.location.node
    relays = list_relay_nodes(cluster)
    queries = dict.fromkeys(relays, query)
    if query.usage and not query.client:
        for node in dict.fromkeys([*relays, own, *list_keepers(cluster)]):
            usage = replace(query.usage, is_alone=query.usage.is_alone or node not in relays)
            if node in senders:
                usage = replace(usage, database=senders[node].database, position=senders[node].position)
            queries[node] = replace(query, usage=usage)
    searches = {
        node: threads.POOL.submit(search_own_node, running.location, cluster, query, cancel=cancel)
        if node == own
        else threads.POOL.submit(_search_other_node, cluster, node, query, cancel=cancel)
        for node, query in queries.items()
    }
    deadline = time.monotonic() + TIMEOUT_S
    wait([search for node, search in searches.items() if node in (*relays, own)], TIMEOUT_S)
    is_complete = all(_has_all_copies(_get_result(node, searches[node])) for node in relays)
    wait(searches.values(), COPY_TIMEOUT_S if is_complete else max(0.0, deadline - time.monotonic()))
    return {node: _get_result(node, search) for node, search in searches.items()}


def _list_own_senders(location: DaemonLocation) -> dict[str, Sender]:
    with contextlib.suppress(DatabaseError), open_database(location.state_dir) as database:
        return database.list_senders()
    return {}


def _has_all_copies(result: NodeResult) -> bool:
    return bool(result.usage and not result.usage.problem and any(each.sent_at for each in result.usage.senders))


def _get_result(node: str, search: Future[NodeResult]) -> NodeResult:
    if not search.done():
        problem = f"no result after {TIMEOUT_S:g} s; see yrnode status {node}"
    else:
        try:
            return search.result()
        except PeerError as e:
            problem = e.reason
        except (CommandFailed, UsageError) as e:
            problem = str(e)
    return NodeResult(RequestSummary(missing_nodes={node: problem}))


def list_problems(results: Mapping[str, NodeResult]) -> dict[str, str]:
    """Return why a node, or a part of its usage, was not read."""
    problems = {}
    for node, result in results.items():
        if problem := result.summary.missing_nodes.get(node) or (result.usage and result.usage.problem):
            problems[node] = problem
    return problems


def report_usage(results: Mapping[str, NodeResult], relays: Sequence[str], period: UsagePeriod) -> UsageReport:
    """Add up the usage of all nodes, with the gaps of their sums and of their logs."""
    usages = [result.usage for result in results.values() if result.usage]
    # Delete in 0.9.0: a node of 0.7.0 has only the sums of its log.
    earlier = join_summaries((result.summary for result in results.values() if not result.usage), 0)
    report = build_report(usages, period, convert_keys(earlier.keys, UNKNOWN_MODEL))
    report.gaps += earlier.gaps
    for node, result in results.items():
        if result.usage:
            own = [gap for gap in report.gaps if gap.node == node]
            report.gaps += [gap for gap in result.summary.gaps if not any(_covers(other, gap) for other in own)]
        elif period.by_day and result.summary.keys:
            reason = "it runs an earlier release, so its usage is in the totals, but in no day"
            report.gaps.append(LogGap(node, period.since, min(period.until, period.now), reason))
    report.gaps.sort(key=lambda gap: (not gap.lacks_tokens, gap.since, gap.node))
    problems = list_problems(results)
    report.missing_nodes = {node: problem for node, problem in problems.items() if node in relays}
    if any(usage.has_database or usage.problem for usage in usages) and not any(
        map(_has_all_copies, results.values())
    ):
        # A node that has never got a copy may have lost its own usage.
        report.unread_copies = {node: problem for node, problem in problems.items() if node not in relays}
    for sender in sorted((sender for usage in usages for sender in usage.senders), key=lambda each: each.sent_at):
        if sender.node in report.missing_nodes and sender.sent_at and not _has_own_usage(results[sender.node]):
            report.copied_nodes[sender.node] = sender.sent_at
    return report


def _has_own_usage(result: NodeResult) -> bool:
    return bool(result.usage and not result.usage.problem)


def _covers(gap: LogGap, other: LogGap) -> bool:
    return gap.since <= other.since and other.until <= gap.until and gap.lacks_tokens >= other.lacks_tokens


def search_own_node(
    location: DaemonLocation, cluster: Cluster | None, query: RequestQuery, *, cancel: bool
) -> NodeResult:
    """Search this node. Only a query for the usage needs `cluster`. Raises CommandFailed."""
    if cluster is None or query.usage is None:
        return NodeResult(_search_requests(location, query, cancel=cancel))
    usage = read_node_usage(location, cluster, query)
    if query.usage.is_alone and not query.client:
        return NodeResult(RequestSummary(), usage)
    try:
        summary = _search_requests(location, query, cancel=cancel)
    except CommandFailed as e:
        summary = RequestSummary(missing_nodes={location.node: str(e)})
    # The sums of one client come from the log.
    summary.gaps = [replace(gap, lacks_tokens=bool(query.client)) for gap in summary.gaps]
    return NodeResult(summary, usage)


def _search_requests(location: DaemonLocation, query: RequestQuery, *, cancel: bool) -> RequestSummary:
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


def _search_other_node(cluster: Cluster, node: str, query: RequestQuery, *, cancel: bool) -> NodeResult:
    client = PeerClient(cluster, "requests", f"run this command on {node}")
    method, path = ("POST", "/requests/cancel") if cancel else ("GET", "/requests")
    entries = list(client.stream(node, path, method, query=json.dumps(asdict(query))))
    try:
        [entry] = entries
        usage = msgspec.convert(entry.pop("usage", None), NodeUsage | None)
        return NodeResult(_SUMMARY.validate_python(entry), usage)
    except (ValueError, msgspec.ValidationError):
        raise PeerError(node, "its response is invalid; run the command there") from None

"""Build the JSON of `GET /traffic` and `GET /npus` from the reports of the nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, cast

from yrnode.api.timestamps import format_timestamp
from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.routed_groups import list_answering_groups, list_encoders
from yrnode.config.served_models import collect_served_names
from yrnode.explain.status.logged_traffic import select_failed_requests
from yrnode.model.grouping import group_pairs
from yrnode.model.npu import NodeNpus
from yrnode.model.traffic import (
    SHOWN_GAPS,
    STEP_S,
    WINDOW_S,
    ClientTraffic,
    Flow,
    NodeTraffic,
    OpenCounts,
    RecentUsage,
    Traffic,
    sum_by_key,
    sum_open_requests,
    sum_traffic,
)
from yrnode.programs.vllm.spec.decode_ranks import is_decode_group, list_decode_groups

if TYPE_CHECKING:
    from yrnode.interface.npus import NpuJson, NpusJson
    from yrnode.interface.traffic import (
        BusiestClientJson,
        EndpointJson,
        FailedRequestJson,
        KeyTrafficJson,
        RelayCountsJson,
        Relays,
        RequestGapJson,
        TrafficFiguresJson,
        TrafficJson,
        TrafficStepJson,
    )

Reports = Mapping[str, NodeTraffic | str]
"""Each node's report, or why there is none."""


def list_later_groups(cluster: Cluster, name: str) -> tuple[str, ...]:
    """Return the groups that answer the requests of a prefill group or an encoder. A request counts there."""
    return list_answering_groups(cluster) if name in list_encoders(cluster) else list_decode_groups(cluster, name)


def build_traffic(cluster: Cluster, reports: Reports) -> TrafficJson:
    parts = group_pairs(item for report in _list_known(reports) for item in report.groups.items())
    measured = {name: found for name in cluster.groups if (found := sum_traffic(parts.get(name, ())))}
    later = {name: list_later_groups(cluster, name) for name in measured}
    rates = {
        name: _remove_later_tests(name, later, measured) if later[name] else measured[name].rates for name in later
    }
    answers = [measured[name].rates for name in measured if not later[name]]
    prefill = sum((rates[name] or Flow() for name in measured if later[name]), Flow())
    total_rates = sum(answers, Flow(errors=prefill.errors)) if answers else None
    total = _build_figures(sum_traffic(measured.values()), total_rates)
    # The layerwise proxy sends a request to decode first, whose time therefore includes that of prefill.
    includes_prefill = cluster.router is not None and cluster.router.kind == "layerwise-proxy"
    if total["first_token_s"] is not None and not includes_prefill and _is_mostly_staged(cluster, measured):
        lacks_prefill = any(list_decode_groups(cluster, name) for name in cluster.groups) and not any(later.values())
        both_s = total["first_token_s"] + (prefill.estimate_first_token_s() or 0.0)
        total["first_token_s"] = None if lacks_prefill else _round(both_s)
    groups = {name: _build_figures(measured.get(name), rates.get(name)) for name in cluster.groups}
    if cluster.router and cluster.router.sends_requests_twice:
        # A client waits for both requests, and no metric shows which two belong together.
        routed = layout.list_router_groups(cluster)
        for figures in (total, *(groups[name] for name in groups if name in routed)):
            figures["first_token_s"] = None
    clients = _sum_clients(cluster, reports)
    held = sum(report.relay.waiting + report.relay.queued for report in _list_known(reports) if report.relay)
    known = {node: report for node, report in reports.items() if not isinstance(report, str)}
    return {
        "endpoints": list(_list_endpoints(cluster)),
        "window_s": WINDOW_S,
        "total": total,
        "groups": groups,
        "clients": _build_client_figures(clients, total, held) if clients else None,
        "error_responses_per_s": _round(clients.errors) if clients else None,
        "relays": build_relays(reports),
        "gaps": _build_gaps(known),
        "missing_nodes": {node: report for node, report in reports.items() if isinstance(report, str)},
        "missing_logs": {node: report.log_problem for node, report in known.items() if report.log_problem},
    }


def _is_mostly_staged(cluster: Cluster, measured: Mapping[str, Traffic]) -> bool:
    """Whether the median request has passed prefill or an encoder. Those of an ordinary model have not."""
    later = {name: list_later_groups(cluster, name) for name in cluster.groups}
    last_stages = {name for names in later.values() for name in names}
    begun = {name: sum(found.rates.first_tokens.values()) for name, found in measured.items() if not later[name]}
    return 2 * sum(count for name, count in begun.items() if name in last_stages) >= sum(begun.values())


def find_busiest_client(reports: Reports) -> BusiestClientJson | None:
    """Return the client with the most open requests, while any relay keeps requests."""
    requests = sum_open_requests(report.busiest_clients for report in _list_known(reports))
    if not requests:
        return None
    [(client, count)] = requests.most_common(1)
    return {"client": client, "requests": count}


def build_relays(reports: Reports) -> Relays:
    known = ((node, report.relay) for node, report in sorted(reports.items()) if not isinstance(report, str))
    return {node: cast("RelayCountsJson", asdict(counts)) for node, counts in known if counts}


def _build_gaps(reports: Mapping[str, NodeTraffic]) -> list[RequestGapJson]:
    gaps = [(node, gap) for node, report in reports.items() for gap in report.gaps]
    return [
        {
            "node": node,
            "since": format_timestamp(gap.since),
            "until": format_timestamp(gap.until),
            "cause": gap.cause,
            "requests": gap.requests,
        }
        for node, gap in sorted(gaps, key=lambda pair: pair[1].until, reverse=True)[:SHOWN_GAPS]
    ]


def _sum_clients(cluster: Cluster, reports: Reports) -> Flow | None:
    """Add the rates of each relay, and of each group that clients call directly."""
    if not (relays := _list_relay_clients(cluster, reports)):
        return None
    total = sum((part.rates for part in relays), Flow())
    for name, report in _list_direct_groups(cluster, reports):
        rates = report.groups[name].rates
        # During a rollout, another node may run a group that this one does not know.
        is_earlier_stage = name in cluster.groups and list_later_groups(cluster, name)
        total += Flow(errors=rates.errors) if is_earlier_stage else rates
    return total


def _list_relay_clients(cluster: Cluster, reports: Reports) -> list[ClientTraffic]:
    """Return the traffic of each relay. Empty if a relay that may have clients has not reported it."""
    known = list(_list_known(reports))
    parts = [report.clients for report in known if report.clients]
    has_all = cluster.router is not None and len(parts) >= len(cluster.router.all_nodes)
    has_active = any(report.holds_address and report.clients for report in known)
    return parts if has_all or has_active else []


def _list_direct_groups(cluster: Cluster, reports: Reports) -> list[tuple[str, NodeTraffic]]:
    """List the groups that are not in the router, each with every report that has it."""
    routed = layout.list_router_groups(cluster)
    return [(name, report) for report in _list_known(reports) for name in report.groups.keys() - routed]


def _list_known(reports: Reports) -> Iterator[NodeTraffic]:
    return (report for report in reports.values() if not isinstance(report, str))


def _remove_later_tests(
    name: str, later: Mapping[str, tuple[str, ...]], measured: Mapping[str, Traffic]
) -> Flow | None:
    """Return a group's rates without the tests of the groups that follow it, or None if those are not measured.

    Each test of a decode rank passes through prefill, and only decode can distinguish it from a client.
    """
    targets = [measured[target].rates for target in later[name] if target in measured]
    if not targets:
        return None
    own = measured[name].rates
    passed_on = sum(measured[other].rates.requests for other in measured if later[other] == later[name])
    begun = sum(max(target.requests, sum(target.first_tokens.values())) for target in targets)
    share = min(1.0, begun / passed_on) if passed_on else 0.0
    clients = own.drop_fastest(own.requests * (1 - share)) if share else Flow(errors=own.errors)
    return replace(clients, requests=own.requests * share, tokens=0.0)


def _build_figures(traffic: Traffic | None, rates: Flow | None) -> TrafficFiguresJson:
    return {
        "requests_per_s": _round(rates.requests) if rates else None,
        "tokens_per_s": _round(rates.tokens) if rates else None,
        "errors_per_s": _round(rates.errors) if rates else None,
        "running": traffic.running if traffic else None,
        "waiting": traffic.waiting if traffic else None,
        "first_token_s": _round(rates.estimate_first_token_s()) if rates else None,
        "per_token_s": _round(rates.mean_token_gap_s) if rates else None,
        "kv_cache_usage": _round(traffic.cache_usage) if traffic else None,
    }


def _build_client_figures(rates: Flow, total: TrafficFiguresJson, held: int) -> TrafficFiguresJson:
    """Combine the relays' figures about clients with those of the ranks.

    A relay times the tokens only of streams, and does not always see their number. The ranks give the rest.
    `held`: the requests that wait in the relays.
    """
    first_token_s = rates.estimate_first_token_s()
    if first_token_s is None and total["first_token_s"] is not None:
        mean_wait_s = rates.wait_s / rates.requests if rates.requests else 0.0
        first_token_s = total["first_token_s"] + mean_wait_s
    return {
        **total,
        "requests_per_s": _round(rates.requests),
        "errors_per_s": _round(rates.errors),
        "waiting": (total["waiting"] or 0) + held if held else total["waiting"],
        "first_token_s": _round(first_token_s),
        "per_token_s": _round(rates.mean_token_gap_s) if rates.token_gaps else total["per_token_s"],
    }


def _round(value: float | None) -> float | None:
    return None if value is None else round(value, 4)


def _list_endpoints(cluster: Cluster) -> Iterator[EndpointJson]:
    """Yield the routers, and the servers that clients reach without one."""
    routed = layout.list_router_groups(cluster)
    if router := cluster.router:
        answering = (cluster.groups[name] for name in list_answering_groups(cluster) if name in cluster.groups)
        models = sorted({model for group in answering for model in collect_served_names(group)})
        urls = [layout.get_router_url(cluster)] if router.address else layout.list_router_urls(cluster).values()
        for url in urls:
            yield {"url": f"{url}/v1", "models": models}
    for name, group in cluster.groups.items():
        if name not in routed and not list_later_groups(cluster, name) and not is_decode_group(group):
            for backend in layout.list_group_backends(cluster, name):
                yield {"url": f"{backend.url}/v1", "models": sorted(collect_served_names(group))}


def build_history(cluster: Cluster, reports: Reports) -> list[TrafficStepJson]:
    earlier = {name for name in cluster.groups if list_later_groups(cluster, name)}
    series = [steps for r in _list_known(reports) for name, steps in r.history.items() if name not in earlier]
    unmeasured = {index for report in _list_known(reports) for index in report.unmeasured_steps}
    relays = _list_relay_clients(cluster, reports)
    unlogged = {index for part in relays for index in part.unlogged_steps}
    direct = [(name, report.history.get(name, ())) for name, report in _list_direct_groups(cluster, reports)]
    history: list[TrafficStepJson] = []
    for index in range(max(map(len, (*series, *(part.history for part in relays))), default=0)):
        parts = [steps[index] for steps in series if index < len(steps)]
        requests, tokens, errors = (round(sum(values), 4) for values in zip((0.0,) * 3, *parts, strict=True))
        is_logged = bool(relays) and index not in unlogged
        relayed = sum((part.history[index] for part in relays if is_logged and index < len(part.history)), Flow())
        clients = relayed
        for name, steps in direct:
            for own_requests, own_tokens, own_errors in steps[index : index + 1]:
                clients += Flow(errors=own_errors) if name in earlier else Flow(own_requests, own_tokens, own_errors)
        # Without the ranks' marks, the log may have requests but not their tokens.
        has_tokens = is_logged and (relayed.tokens or not relayed.requests)
        history.append(
            {
                "age_s": (index + 1) * STEP_S,
                "requests_per_s": requests,
                "tokens_per_s": tokens,
                "errors_per_s": errors,
                "is_complete": bool(parts) and index not in unmeasured,
                "responses_per_s": _round(clients.requests) if is_logged else None,
                "response_tokens_per_s": _round(clients.tokens) if has_tokens else None,
                "error_responses_per_s": _round(clients.errors) if is_logged else None,
                "first_token_s": _round(relayed.estimate_first_token_s()),
                "per_token_s": _round(relayed.mean_token_gap_s),
                "duration_s": _round(relayed.duration_s / relayed.requests) if relayed.requests else None,
            }
        )
    return history


def build_keys(reports: Reports) -> list[KeyTrafficJson]:
    """List the keys with open requests or with usage in the last hour, the busiest first."""
    known = list(_list_known(reports))
    running = [report.open_by_key for report in known if report.open_by_key is not None]
    logged = [r.clients.usage_by_key for r in known if r.clients and r.clients.usage_by_key is not None]
    open_by_key = sum_by_key(OpenCounts, running)
    usage_by_key = sum_by_key(RecentUsage, logged)
    counts = {
        name: (open_by_key.get(name, OpenCounts()), usage_by_key.get(name, RecentUsage()))
        for name in sorted({*open_by_key, *usage_by_key})
    }
    rows = sorted(counts.items(), key=lambda row: (-row[1][0].requests, -row[1][1].completion_tokens))
    return [
        {
            "key_name": name,
            "open_requests": present.requests if running else None,
            "waiting_requests": present.waiting if running else None,
            "open_completion_tokens": present.completion_tokens if running else None,
            "requests": usage.requests if logged else None,
            "prompt_tokens": usage.prompt_tokens if logged else None,
            "completion_tokens": usage.completion_tokens if logged else None,
        }
        for name, (present, usage) in rows
    ]


def count_failed_requests(reports: Reports) -> int:
    return sum(report.failed_count for report in _list_known(reports))


def build_failed_requests(reports: Reports) -> list[FailedRequestJson]:
    known = ((node, report) for node, report in reports.items() if not isinstance(report, str))
    nodes = {request: node for node, report in known for request in report.failed_requests}
    return [
        {
            "id": request.id,
            "at": format_timestamp(request.time),
            "node": nodes[request],
            "key_name": request.key_name,
            "api": request.api,
            "model": request.model,
            "status": request.status,
            "outcome": request.outcome,
            "code": request.code,
            "rank": request.rank,
            "duration_s": round(request.duration_s, 3),
        }
        for request in select_failed_requests(nodes)
    ]


def build_npus(reports: Mapping[str, NodeNpus | str]) -> NpusJson:
    """Build the JSON of `GET /npus`. `reports`: by node, its report or why there is none."""
    npus: NpusJson = {"nodes": {}, "missing_nodes": {}}
    for node, report in sorted(reports.items()):
        if isinstance(report, str):
            npus["missing_nodes"][node] = report
        elif report.age_s is not None:
            devices = [cast("NpuJson", vars(device)) for device in report.devices]
            npus["nodes"][node] = {"age_s": round(report.age_s, 1), "devices": devices}
    return npus

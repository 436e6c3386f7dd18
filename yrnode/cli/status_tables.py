"""The tables of `yrnode status`, for a terminal of any kind."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final

from yrnode.api.timestamps import format_age, format_local_time
from yrnode.cli.table import ExactTitle, format_bytes, format_latency, format_table
from yrnode.model.cause import Reason
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.text import MAX_NAMES, shorten_names
from yrnode.model.traffic import RelayCounts
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.status import CheckJson, ProgressJson, StatusJson, WeightsJson
    from yrnode.interface.traffic import RequestGapJson, TrafficFiguresJson, TrafficJson

RECENT_FAILURE = timedelta(hours=1)
"""How long a failure stays in the table. An older one is shown only by `yrnode status COMPONENT`."""
_GAP_TEXTS = {
    "crash": "tokens, because a process of the relay died (lost requests: {})",
    "reboot": "records and tokens, because the machine or its container went down (lost requests: {})",
    "disk": "records, because the access log's disk failed (requests not logged: {})",
}


@dataclass(frozen=True)
class StatusTable:
    columns: tuple[str, ...]
    rows: Sequence[Sequence[object]]


def list_tables(status: StatusJson) -> list[StatusTable]:
    """Return the tables of the status page that have rows."""
    tables = (
        build_key_table(status),
        *(list_traffic_tables(status["traffic"]) if "traffic" in status else ()),
        build_group_table(status),
        build_router_table(status),
        build_node_table(status, status["nodes"] if status["peers"] else ()),
        build_component_table(status, status["components"]),
        build_weight_table(status),
    )
    return [table for table in tables if table.rows]


def format_tables(*tables: StatusTable) -> list[str]:
    """Format the tables that have rows, each after an empty line."""
    return [line for table in tables if table.rows for line in ("", *format_table(table.columns, table.rows))]


def build_key_table(status: StatusJson) -> StatusTable:
    file = status["config"].get("generated_key_file") if "config" in status else None
    return StatusTable(("generated API key",), [(f"root reads it in {file}",)] if file else [])


def list_traffic_tables(traffic: TrafficJson) -> Iterator[StatusTable]:
    by_models = group_pairs((", ".join(each["models"]), each["url"]) for each in traffic["endpoints"])
    yield StatusTable(("model", "URL for clients"), [(m, shorten_names(urls)) for m, urls in by_models.items()])
    groups = traffic["groups"]
    rows = [(name, *_format_figures(groups[name])) for name in _select_shown_groups(groups)]
    clients = traffic["clients"]
    if len(groups) > (MAX_NAMES if clients else 1):
        rows.append(("all" if len(groups) <= MAX_NAMES else f"all {len(groups)}", *_format_figures(traffic["total"])))
    if clients:
        rows.append(("clients", *_format_figures(clients)))
    columns = "req/s", "tokens/s", "errors/s", "running", "waiting", "TTFT", "TPOT", "KV cache"
    yield StatusTable(("last minute", *columns), rows)
    yield build_relay_table(traffic["relays"])
    # Delete the default in 0.9.0: a daemon of 0.7.0 reports no gaps.
    yield StatusTable(("gap at", "from", "until", "missing"), list(map(_format_gap, traffic.get("gaps", ()))))
    if busiest := traffic.get("busiest_client"):
        yield StatusTable(("busiest client", "open requests"), [(busiest["client"], busiest["requests"])])
    logs = {f"the clients of {node}": reason for node, reason in traffic["missing_logs"].items()}
    by_reason = group_pairs((reason, name) for name, reason in (traffic["missing_nodes"] | logs).items())
    yield StatusTable(("not counted", "reason"), [(shorten_names(nodes), why) for why, nodes in by_reason.items()])


def _format_gap(gap: RequestGapJson) -> tuple[str, ...]:
    since, until = (format_local_time(time, gap["until"]) for time in (gap["since"], gap["until"]))
    return gap["node"], since, until, _GAP_TEXTS.get(gap["cause"], gap["cause"]).format(gap["requests"])


def _select_shown_groups(groups: Mapping[str, TrafficFiguresJson]) -> list[str]:
    """Select all of a few groups. Of many, select those with the most errors and then waiting requests, if any."""
    if len(groups) <= MAX_NAMES:
        return list(groups)
    troubles = {name: (figures["errors_per_s"] or 0, figures["waiting"] or 0) for name, figures in groups.items()}
    worst = sorted(troubles, key=lambda name: troubles[name], reverse=True)
    return [name for name in worst[:MAX_NAMES] if any(troubles[name])]


def build_relay_table(relays: Mapping[str, Mapping[str, object]]) -> StatusTable:
    keys = [key.name for key in fields(RelayCounts)]
    return StatusTable(
        ("relay since its start", *keys), [(node, *map(counts.get, keys)) for node, counts in relays.items()]
    )


def _format_figures(figures: TrafficFiguresJson) -> Iterator[object]:
    for rate in (figures["requests_per_s"], figures["tokens_per_s"], figures["errors_per_s"]):
        yield None if rate is None else f"{round(rate, 2):.3g}" if rate < 100 else f"{rate:.0f}"
    yield from (figures["running"], figures["waiting"])
    for seconds in (figures["first_token_s"], figures["per_token_s"]):
        yield None if seconds is None else format_latency(seconds)
    usage = figures["kv_cache_usage"]
    yield None if usage is None else f"{100 * usage:.0f} %"


def build_group_table(status: StatusJson) -> StatusTable:
    cells: dict[str, tuple[object, ...]] = {}
    for name, group in status["cluster_groups"].items():
        awaited = status["groups"][name]["waiting_for"] if name in status["groups"] else []
        # Without a report from a node, it is not known whether the group waits for it.
        is_waiting = group["state"] not in ("ready", "unknown")
        waits_for = shorten_names(awaited) if is_waiting else ""
        cells[name] = _describe_group_state(name, status), group["generation"], group["revision"], waits_for
    # Over time, hardly two groups have the same generation.
    ready = [name for name, (state, *_) in cells.items() if state == "ready"]
    if len(ready) > MAX_NAMES and len({cells[name][1] for name in ready}) > 1:
        cells |= {name: ("ready", None, *cells[name][2:]) for name in ready}
    return StatusTable(("group", "state", "generation", "revision", "waits for"), _join_equal_rows(cells))


def _join_equal_rows(cells: Mapping[str, tuple[object, ...]]) -> list[tuple[object, ...]]:
    """Return a row for each name. Many equal ones share one row, after those that differ from them."""
    equal_names = group_pairs((row, name) for name, row in cells.items())
    shared = {row: equal for row, equal in equal_names.items() if len(equal) > MAX_NAMES}
    rows: list[tuple[object, ...]] = [(name, *row) for name, row in cells.items() if row not in shared]
    return rows + [(f"{equal[0]} and {len(equal) - 1} more", *row) for row, equal in shared.items()]


def build_router_table(status: StatusJson) -> StatusTable:
    """Build the table of routers. It is empty for a single one without a virtual IP, which the headline covers."""
    routers = status["routers"]
    address = status["router_address"]
    rows = [(node, r["state"], address if r["holds_address"] else "", r["detail"]) for node, r in routers.items()]
    return StatusTable(("router on", "state", "address", "detail"), rows if address or len(rows) > 1 else ())


def build_weight_table(status: StatusJson) -> StatusTable:
    rows = [(name, text) for name, group in status["groups"].items() if (text := format_weights(group["weights"]))]
    return StatusTable(("group", f"weights on {status['node']}"), rows)


def format_weights(weights: WeightsJson | None) -> str:
    """Describe how much of the weights is in memory, such as "40 % of 4.0 GB resident; reading ahead"."""
    if weights is None or weights["error"]:
        return f"cannot be read ahead: {weights['error']}" if weights else ""
    size = weights["size_bytes"]
    resident = weights["resident_bytes"]
    limit = weights["limit_bytes"]
    share = "an unknown part" if resident is None else f"{100 * resident / size:.0f} %"
    parts = [f"{share} of {format_bytes(size)} resident", "reading ahead" if weights["is_reading"] else ""]
    if limit is not None and limit < size:
        parts.append(f"free memory limits read-ahead to {100 * limit // size} %")
    return "; ".join(filter(None, parts))


def build_node_table(status: StatusJson, names: Iterable[str]) -> StatusTable:
    """Build the table of nodes, with a column for their phase in each group, or one for all of many groups."""
    nodes = {name: status["nodes"][name] for name in names}
    used = {group for node in nodes.values() for group in node["phases"]}
    groups = [group for group in status["cluster_groups"] if group in used]
    has_columns = len(groups) <= MAX_NAMES
    cells = {}
    for name, node in nodes.items():
        peer = status["peers"].get(name)
        differences = [f"differs: {text}" for text in peer["differences"]] if peer else []
        # The state of a lost node says it all.
        phases = {} if _is_lost(name, status) else node["phases"]
        problems = [kind for kind in node["problems"] if kind != Reason.NODE_LOST]
        shown = list(map(phases.get, groups)) if has_columns else [", ".join(dict.fromkeys(phases.values()))]
        cells[name] = describe_node_state(name, status), *shown, "; ".join(problems + differences)
    return StatusTable(
        ("node", "state", *(groups if has_columns else ["groups"]), "problems"), _join_equal_rows(cells)
    )


def describe_node_state(name: str, status: StatusJson) -> str:
    is_spare = name in status["config"]["spares"]["nodes"]
    state = "unreachable" if _is_lost(name, status) else status["nodes"][name]["state"]
    return state + (" (spare)" if is_spare else "")


def _is_lost(name: str, status: StatusJson) -> bool:
    return status["nodes"][name]["state"] == "absent" and Reason.NODE_LOST in status["nodes"][name]["problems"]


def _describe_group_state(name: str, status: StatusJson) -> str:
    """Return the state to show for a group.

    The cache works without the workers of lost nodes, so it is shown as "without" them, and not as unknown.
    """
    state = status["cluster_groups"][name]["state"]
    if name != CACHE_GROUP or state != "unknown":
        return state
    unready = [node for node, found in status["nodes"].items() if found["phases"].get(name, "ready") != "ready"]
    is_explained = unready and all(_is_lost(node, status) for node in unready)
    return f"without {shorten_names(unready)}" if is_explained else state


def build_component_table(status: StatusJson, names: Iterable[str]) -> StatusTable:
    rows = []
    now = status["at"]
    recent_since = datetime.fromisoformat(now) - RECENT_FAILURE
    for name in names:
        component = status["components"][name]
        detail = describe_component(name, status)
        failure = component["last_failure"]
        if failure and datetime.fromisoformat(failure["at"]) > recent_since and not component["reason"]:
            detail.append(f"last failure at {format_local_time(failure['at'], now)}: {failure['message']}")
        rows.append((name, component["state"], format_age(component["since"], now), "; ".join(detail)))
    return StatusTable((ExactTitle(f"COMPONENTS OF {status['node']}"), "state", "since", "detail"), rows)


def describe_component(name: str, status: StatusJson) -> list[str]:
    """Describe what a component does at present, and why."""
    component = status["components"][name]
    router = status["router"]
    parts = [format_progress(component["progress"]), component["reason"]]
    if component["tier"] == "router" and router and component["state"] in ("ready", "unhealthy"):
        count = sum(backend["state"] == "in" for backend in router["backends"])
        parts.append(router["error"] or f"{count} of {len(router['backends'])} ranks registered")
    if standby := component["standby"]:
        parts.append(f"standby {standby['state']} ({format_bytes(standby['memory_bytes'] or 0)})")
    return list(filter(None, (*parts, component["not_tested"])))


def format_progress(progress: ProgressJson | None) -> str:
    """Describe the progress of a start, such as "loading weights: 40 %; a start usually takes 3 min"."""
    if progress is None:
        return ""
    activity = progress["activity"] + ("" if progress["percent"] is None else f": {progress['percent']} %")
    if longest_s := progress.get("max_limit_s"):
        extension = f"past its timeout, but continues while it makes progress, up to {format_time_span(longest_s)}"
        activity = "; ".join(filter(None, (activity, extension)))
    if progress["typical_s"] is None:
        return activity
    usual = f"a {progress['operation']} usually takes {format_time_span(max(1, progress['typical_s']))}"
    return "; ".join(filter(None, (activity, f"SLOW: {usual}" if progress["is_slow"] else usual)))


def build_backend_table(status: StatusJson, name: str) -> StatusTable:
    """Build the table of the router's backends: those of a group or a rank, or all for the name `router`.

    Only the router's node has them.
    """
    columns: Final = ("rank", "node", "role", "state", "desired", "reason")
    backends = status["router"]["backends"] if status["router"] else ()
    rows = [[b[key] for key in columns] for b in backends if name in ("router", b["group"], b["rank"])]
    return StatusTable(("backend", *columns[1:]), rows)


def build_check_table(checks: dict[str, CheckJson]) -> StatusTable:
    """Build the table of health checks. The one that has failed for longest is first."""
    ordered = sorted(checks.items(), key=lambda item: (not item[1]["failing"], -item[1]["consecutive_failures"]))
    rows = [(n, c["status"], "" if c["age_s"] is None else f"{c['age_s']:.1f} s", c["detail"]) for n, c in ordered]
    return StatusTable(("check", "status", "age", "detail"), rows)

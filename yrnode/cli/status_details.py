"""`yrnode status NAME`: one group, component or node."""

from dataclasses import dataclass

from yrnode.cli import status_tables as tables
from yrnode.cli.status_summary import Json, format_findings, format_notices, format_repetitions
from yrnode.cli.table import format_age, format_local_time, sanitize_text


@dataclass(frozen=True)
class Details:
    """What `yrnode status NAME` prints."""

    values: Json
    """Its part of the JSON status."""
    lines: list[str]
    is_ready: bool


def find_details(name: str, status: Json) -> Details | None:
    """None unless the name is that of a group, a node, or a component of this node."""
    if name in status["components"]:
        return _describe_component(name, status)
    if name in status["cluster_groups"]:
        return _describe_group(name, status)
    return _describe_node(name, status) if name in status["nodes"] else None


def _describe_component(name: str, status: Json) -> Details:
    component = status["components"][name]
    node = status["node"]
    now = status["at"]
    facts = {
        "detail": "; ".join(tables.describe_component(name, status)),
        **{key: component[key] for key in ("group", "pid", "restarts")},
        "failure count": component["failures"],
    }
    if failure := component["last_failure"]:
        detail = f" ({failure['detail']})" if failure["detail"] else ""
        facts["last failure"] = f"at {format_local_time(failure['at'], now)}: {failure['message']}{detail}"
    incidents = [i for i in status["incidents"] if {f"{name} on {node}", component["group"]} & set(i["affected"])]
    problems = [p for p in status["problems"] if p["component"] == name and p["node"] in ("", node)]
    checks = tables.build_check_table(component["checks"])
    backends = tables.build_backend_table(status, name)
    lines = [
        *_format_facts(f"{name} on {node}: {component['state']} for {format_age(component['since'], now)}", facts),
        *format_findings(incidents, problems, now),
        *_format_notices_of(status, component["group"] or name, [node]),
        *tables.format_tables(checks, backends),
    ]
    # A ready component has a reason only if it has exited during a pause.
    return Details(component, lines, component["state"] == "ready" and not component["reason"])


def _describe_group(name: str, status: Json) -> Details:
    group = status["groups"].get(name, {}) | status["cluster_groups"][name]
    facts = {
        "generation": group["generation"],
        "revision": group["revision"],
        "weights": tables.format_weights(group.get("weights")),
        "failure count": group.get("failures"),
        "progress": tables.format_progress(group.get("progress")),
        "waits for": ", ".join(group.get("waiting_for", ())),
    }
    nodes = [node for node, values in status["nodes"].items() if name in values["phases"]]
    incidents = [incident for incident in status["incidents"] if name in incident["affected"]]
    problems = [problem for problem in status["problems"] if problem["node"] in ("", *nodes)]
    members = tables.build_component_table(status, group.get("members", ()))
    lines = [
        *_format_facts(f"group {name}: {group['state']}", facts),
        *format_findings(incidents, problems, status["at"]),
        *format_repetitions(status, name),
        *_format_notices_of(status, name, nodes),
        *tables.format_tables(
            tables.build_node_table(status, nodes), members, tables.build_backend_table(status, name)
        ),
    ]
    return Details(group, lines, group["state"] == "ready")


def _describe_node(name: str, status: Json) -> Details:
    node = status["peers"].get(name, {}) | status["nodes"][name]
    facts = {f"phase in {group}": phase for group, phase in node["phases"].items()}
    incidents = [i for i in status["incidents"] if any(cause["node"] == name for cause in i["culprits"])]
    problems = [problem for problem in status["problems"] if name in (problem["node"], problem["component"])]
    lines = format_findings(incidents, problems, status["at"]) + _format_notices_of(status, None, [name])
    if name == status["node"]:
        is_ready = status["ready"]
        facts["yrnode"] = f"{status['version']}, up {format_age(status['started_at'], status['at'])}"
        facts["not ready"] = "; ".join(status["reasons"])
        components = tables.build_component_table(status, status["components"])
        lines += tables.format_tables(components, tables.build_check_table(status["node_checks"]))
    else:
        is_ready = node["state"] == "up" and not incidents and set(node["phases"].values()) <= {"ready"}
        facts |= {"yrnode": node["version"], "differs": "; ".join(node["differences"])}
        facts["components"] = ", ".join(c for c, nodes in status["component_nodes"].items() if name in nodes)
    return Details(node, [*_format_facts(f"node {name}: {node['state']}", facts), *lines], is_ready)


def _format_notices_of(status: Json, target: str | None, nodes: list[str]) -> list[str]:
    notices = status["config"]["notices"]
    return format_notices(n for n in notices if n["target"] == target or set(nodes) & set(n["nodes"]))


def _format_facts(title: str, facts: Json) -> list[str]:
    lines = (f"  {label}: {value}" for label, value in facts.items() if value not in ("", None))
    return [sanitize_text(line) for line in (title, *lines)]

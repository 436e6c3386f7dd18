"""`yrnode status NAME`: one group, component or node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from yrnode.api.card_text import format_cards
from yrnode.api.timestamps import format_age, format_local_time
from yrnode.cli import status_tables as tables
from yrnode.cli.status_summary import WRITER, list_repetitions
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.cards import CardJson
    from yrnode.interface.status import StatusJson


@dataclass(frozen=True)
class Details:
    """What `yrnode status NAME` prints."""

    values: Mapping[str, object]
    """The part of the JSON status that is about this name."""
    lines: list[str]
    is_ready: bool


def find_details(name: str, status: StatusJson) -> Details | None:
    """Return the details of a group, a node, or a component of this node. Return None for any other name."""
    if name in status["components"]:
        return _describe_component(name, status)
    if name in status["cluster_groups"]:
        return _describe_group(name, status)
    return _describe_node(name, status) if name in status["nodes"] else None


def _describe_component(name: str, status: StatusJson) -> Details:
    component = status["components"][name]
    node = status["node"]
    now = status["at"]
    facts = {
        "detail": "; ".join(tables.describe_component(name, status)),
        "group": component["group"],
        "pid": component["pid"],
        "restarts": component["restarts"],
        "failure count": component["failures"],
    }
    if failure := component["last_failure"]:
        detail = f" ({failure['detail']})" if failure["detail"] else ""
        facts["last failure"] = f"at {format_local_time(failure['at'], now)}: {failure['message']}{detail}"
    incidents = [i for i in status["incidents"] if {f"{name} on {node}", component["group"]} & set(i["affected"])]
    problems = [p for p in status["problems"] if p["component"] == name and p["node"] in ("", node)]
    notices = _list_notices_of(status, component["group"] or name, [node])
    checks = tables.build_check_table(component["checks"])
    backends = tables.build_backend_table(status, name)
    lines = [
        *_format_facts(f"{name} on {node}: {component['state']} for {format_age(component['since'], now)}", facts),
        *format_cards((*WRITER.list_findings(incidents, problems), *notices), now),
        *tables.format_tables(checks, backends),
    ]
    # A ready component has a reason only if it has exited during a pause.
    return Details(component, lines, component["state"] == "ready" and not component["reason"])


def _describe_group(name: str, status: StatusJson) -> Details:
    group = status["cluster_groups"][name]
    local = status["groups"].get(name)
    facts: dict[str, object] = {"generation": group["generation"], "revision": group["revision"]}
    if local:
        facts["weights"] = tables.format_weights(local["weights"])
        facts["failure count"] = local["failures"]
        facts["progress"] = tables.format_progress(local["progress"])
        facts["waits for"] = ", ".join(local["waiting_for"])
    nodes = [node for node, values in status["nodes"].items() if name in values["phases"]]
    incidents = [incident for incident in status["incidents"] if name in incident["affected"]]
    problems = [problem for problem in status["problems"] if problem["node"] in ("", *nodes)]
    members = tables.build_component_table(status, local["members"] if local else ())
    findings = WRITER.list_findings(incidents, problems)
    cards = (*findings, *list_repetitions(status, name), *_list_notices_of(status, name, nodes))
    lines = [
        *_format_facts(f"group {name}: {group['state']}", facts),
        *format_cards(cards, status["at"]),
        *tables.format_tables(
            tables.build_node_table(status, nodes), members, tables.build_backend_table(status, name)
        ),
    ]
    return Details({**(local or {}), **group}, lines, group["state"] == "ready")


def _describe_node(name: str, status: StatusJson) -> Details:
    node = status["nodes"][name]
    peer = status["peers"].get(name)
    facts: dict[str, object] = {f"phase in {group}": phase for group, phase in node["phases"].items()}
    incidents = [i for i in status["incidents"] if any(cause["node"] == name for cause in i["culprits"])]
    problems = [problem for problem in status["problems"] if name in (problem["node"], problem["component"])]
    cards = (*WRITER.list_findings(incidents, problems), *_list_notices_of(status, None, [name]))
    lines = format_cards(cards, status["at"])
    if name == status["node"]:
        is_ready = status["ready"]
        facts["yrnode"] = f"{status['version']}, up {format_age(status['started_at'], status['at'])}"
        facts["not ready"] = "; ".join(status["reasons"])
        components = tables.build_component_table(status, status["components"])
        lines += tables.format_tables(components, tables.build_check_table(status["node_checks"]))
    else:
        is_ready = node["state"] == "up" and not incidents and set(node["phases"].values()) <= {"ready"}
        facts |= {"yrnode": peer["version"], "differs": "; ".join(peer["differences"])} if peer else {}
        facts["components"] = ", ".join(c for c, nodes in status["component_nodes"].items() if name in nodes)
    return Details(
        {**(peer or {}), **node},
        [*_format_facts(f"node {name}: {tables.describe_node_state(name, status)}", facts), *lines],
        is_ready,
    )


def _list_notices_of(status: StatusJson, target: str | None, nodes: list[str]) -> Iterator[CardJson]:
    notices = status["config"]["notices"]
    return WRITER.list_notices(n for n in notices if n["target"] == target or set(nodes) & set(n["nodes"]))


def _format_facts(title: str, facts: Mapping[str, object]) -> list[str]:
    lines = (f"  {label}: {value}" for label, value in facts.items() if value not in ("", None))
    return [sanitize_text(line) for line in (title, *lines)]

"""Write the generated parts of the reference pages: commands, API, events, metrics, alerts and checks.

`make docs` runs it. A part is the text between `<!-- NAME: begin -->` and `<!-- NAME: end -->`, and `PARTS` says what
writes it. tests/docs fails if a page is outdated.
"""

from __future__ import annotations

import inspect
import itertools
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from docs import api_reference
from docs.markdown_table import format_table
from yrnode.cli.daemon import load_features
from yrnode.cli.help import EXAMPLES
from yrnode.cli.main import COMMANDS, create_parser
from yrnode.config.load import parse_cluster_file
from yrnode.config.tested_combinations import TABLE
from yrnode.explain.incidents.advice import ADVICE
from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.status import restart_timing
from yrnode.explain.status.cache_stats import BreakerState, CacheUse
from yrnode.importer.proof import intended, rank_changes
from yrnode.importer.proof.compared_process import COMMAND, VLLM
from yrnode.model import blockers
from yrnode.model.cause import COUNTED_REASONS, Reason
from yrnode.model.event import EventType
from yrnode.model.group import GroupState
from yrnode.model.grouping import group_pairs
from yrnode.model.known_errors import KNOWN_ERRORS
from yrnode.model.lifecycle import FAILURE_RESET_S, ComponentState, Tier
from yrnode.model.rank_start import StartPhase
from yrnode.model.rendered import RestartSettings
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec
from yrnode.model.units import format_time_span
from yrnode.policy.components import restart
from yrnode.programs import health_checks, specs
from yrnode.programs.vllm.preflight.known_faults import KNOWN_FAULTS
from yrnode.telemetry.gauges import Gauges, MetricFamilies
from yrnode.telemetry.metrics import Metrics

sys.path.insert(0, str(Path(__file__).parents[1] / "packaging/tools"))
import manual

DOCS = Path(__file__).parent
ALERT_RULES = DOCS.parent / "packaging/prometheus/alerts.yaml"
STATES = {
    ComponentState.STOPPED: "no process runs, and none should run now",
    ComponentState.CLEANING: "leftovers are removed. Then it may wait for dependencies, its group, or free memory",
    ComponentState.STARTING: "a process runs, but its startup checks have not passed yet",
    ComponentState.READY: "the startup checks have passed. Further checks run continually",
    ComponentState.UNHEALTHY: "was ready, but a check failed or it does not respond",
    ComponentState.STOPPING: "its processes are being stopped, until none is left",
    ComponentState.BACKOFF: "waits before the next start",
    ComponentState.FAILED: "is not started again until an operator runs `yrnode restart NAME`",
}
EVENT_NOTES = {
    EventType.ADOPTED: "a new yrnode has taken ownership of the running component",
    EventType.STARTING_SLOWLY: "takes more than twice as long as usual. Nothing is done about it",
    EventType.CHECK_FAILED: "a check that does not restart anything by itself",
    EventType.REMEDY_STARTED: "on a router's node: an [escalation](../explanation/restarts.md#escalation)",
    EventType.GROUP_RECORD_RESTORED: "etcd had lost the group record, or had an older one",
    EventType.RANK_DEREGISTERED: "before it stops",
    EventType.DEREGISTRATION_FAILED: "the rank stops anyway",
    EventType.ETCD_DATA_SET_ASIDE: "unusable data was renamed to `member.aside-N`",
    EventType.ETCD_MEMBER_WAITING: "for other nodes, or for an operator",
    EventType.REQUEST_ACCEPTED: "this node carries out a request that was made on any node",
    EventType.REQUEST_REJECTED: "for example from a user without permission",
    EventType.DETACHED: "yrnode exits, and its components keep running",
    EventType.ACTION_FAILED: "an action failed and is tried again, for example because a port is in use",
    EventType.STATE_FILE_PROBLEM: "a file in `state_dir` or `run_dir` is missing or invalid",
    EventType.EVENTS_SKIPPED: "only in the output of `yrnode events -f`, if it was too slow",
}
"""For events whose line does not say enough."""
ERROR_WORDS = (
    (("name", "codes", "meaning", "the rank is", "prevents a start", "what to do"), ("culprit", "victim"), "yes"),
    (("名称", "错误码", "含义", "该 rank 是", "重启无法解决", "处理方法"), ("故障源", "受影响方"), "是"),
)
EXAMPLE_CLUSTER = b"""
cluster: example
nodes: {n0: {address: 127.0.0.1}, n1: {address: 127.0.0.2}, n2: {address: 127.0.0.3}}
etcd: {nodes: [n0, n1, n2]}
groups:
  serve: {ranks: {n0: 1}, model: m, args: {enable-sleep-mode: true, api-key: k}, kv_connector: {ascend_store: {}}}
  other: {ranks: {n1: 1}, model: other}
  decode: {ranks: {n2: 1}, model: m}
services: {s: {nodes: [n0], argv: [s], check: "tcp://127.0.0.1:9000"}}
"""
EXAMPLE_ROUTERS = (
    b"router: {node: n0, kind: command, argv: [r], relay: {router_port: 8001}, groups: [serve, other]}",
    b"router: {node: n0, kind: relay, prefill: serve, decode: decode}",
    b"router: {node: n0, kind: layerwise-proxy, script: p.py, prefill: serve, decode: decode}",
)
"""With all of them in turn, the first node of the example has every check."""
DSCLI_OF_EACH_GENERATION = (DOCS.parent / "tests/support/datasystem-0.10/bin/dscli", Path("/datasystem-0.8/dscli"))
"""Neither exists, so that the pages do not depend on the installed datasystem. The first has the package of 0.10."""
_PART = re.compile(r"(<!-- ([a-z-]+): begin -->\n).*?(<!-- \2: end -->)", re.DOTALL)
_ALERT_BRANCHES = re.compile(r"\{\{ if .*? \}\}(.*?)\{\{ else \}\}(.*?)\{\{ end \}\}")
_ALERT_LABEL = re.compile(r"\{\{ \$labels\.(\w+) \}\}")
_ENUM_LINE = re.compile(r" {4}(?:# (?P<heading>.+)|(?P<name>[A-Z_0-9]+) = [^#]*(?:# (?P<comment>.+))?)$")


def update_page(text: str) -> str:
    """The page with its generated parts as they are now. Parts of other scripts stay as they are."""
    return _PART.sub(lambda m: f"{m[1]}\n{PARTS[m[2]]()}\n\n{m[3]}" if m[2] in PARTS else m[0], text)


def format_commands() -> str:
    sections = [format_table(("command", "purpose"), ((f"[`{n}`](#{n})", text) for n, (_, text) in COMMANDS.items()))]
    for name in COMMANDS:
        parser = create_parser(name)
        sections += [f"## {name}", parser.description or "", f"```\n{manual.format_usage(name, parser)}\n```"]
        sections += _format_options(manual.list_own_options(parser))
        sections += filter(None, [parser.epilog, f"Example: `{EXAMPLES[name]}`"])
    sections += ["## Common options", *_format_options(manual.list_common_options(create_parser("run")))]
    return "\n\n".join(sections)


def _format_options(actions: Iterable[Any]) -> list[str]:
    rows = [(f"`{manual.format_option(action)}`", action.help or "") for action in actions]
    return [format_table(("option", "meaning"), rows)] if rows else []


def format_texts(column: str, texts: Mapping[str, str]) -> str:
    return format_table((column, "meaning"), ((f"`{name}`", text) for name, text in texts.items()))


def format_events() -> str:
    """A table for each comment in `EventType`, such as "of a group"."""
    sections: list[str] = []
    rows: list[tuple[str, str, str]] = []
    for heading, name, _ in read_enum(EventType):
        if heading:
            rows = []
            sections += [f"### Events {heading}", ""]
        else:
            event = EventType[name]
            rows.append((f"`{event.value}`", event.phrase, EVENT_NOTES.get(event, "")))
            sections[-1] = format_table(("type", "line", "note"), rows)
    return "\n\n".join(sections)


def format_reasons() -> str:
    rows = (
        (f"`{Reason[name].value}`", comment, "yes" if Reason[name] in COUNTED_REASONS else "no")
        for _, name, comment in read_enum(Reason)
        if name
    )
    return format_table(("reason", "meaning", "counts as a failure"), rows)


def format_problems() -> str:
    """Return the table of the problems that have a condition. Those with the same one share a row."""
    names = group_pairs((row.condition, f"`{reason.value}`") for reason, row in ADVICE.items() if row.condition)
    return format_table(("problem", "when"), ((", ".join(row), condition) for condition, row in names.items()))


def read_enum(enum: type[Enum]) -> Iterator[tuple[str, str, str]]:
    """The comments of an enum, in order: a heading, or the name of a member with the comment behind it."""
    for line in inspect.getsource(enum).splitlines():
        if match := _ENUM_LINE.match(line):
            yield match["heading"] or "", match["name"] or "", match["comment"] or ""


def format_metrics() -> str:
    """All metrics of `GET /metrics`. The client library has no public way to read the labels of an unused metric."""
    snapshot = Snapshot(0.0, 0.0, {})
    registry = Metrics("", "", lambda: snapshot)._registry
    metrics = [(collector.describe()[0], collector._labelnames) for collector in registry._collector_to_names]  # type: ignore[attr-defined]
    families: list[Any] = list(Gauges("").list_families())
    for kind in load_features():
        families += MetricFamilies("", kind.gauges, kind.counters).list_families()
    metrics += [(family, family._labelnames) for family in families]
    rows = []
    for metric, labels in sorted(metrics, key=lambda item: str(item[0].name)):
        name = f"{metric.name}_total" if metric.type == "counter" else metric.name
        others = ", ".join(f"`{label}`" for label in labels if label != "node")
        rows.append((f"`{name}`", metric.type, others, metric.documentation))
    return format_table(("metric", "type", "labels", "meaning"), rows)


def format_labels() -> str:
    rows = (
        ("component`, `group", "a name, as in `yrnode status`"),
        ("peer", "another node"),
        ("tier", _list_values(Tier)),
        (
            "state",
            f"of a component: {_list_values(ComponentState)}; of a group: {_list_values(GroupState)}; "
            f"of the headline: {_list_values(ServingState)}; of a circuit breaker: {_list_values(BreakerState)}",
        ),
        ("api`, `model", "a request's path and model, or `other` if yrnode does not know them"),
        ("incident`, `culprit", "as in `yrnode incidents`"),
        ("reason", "the [reason](events.md#reasons) of an event"),
        ("check", "a [check](checks.md#health-checks), without the kind of component"),
        ("use", f"{_list_values(CacheUse)}: see [YrnodeCacheOff](../runbook.md#yrnodecacheoff)"),
        ("window", "`60s`: the last minute; `total`: since the start of the rank"),
        (
            "phase",
            "of a recovery, in order: `detected`, "
            + ", ".join(f"`{phase}`" for phase in restart_timing.GROUP_PHASES),
        ),
        ("start_phase", f"{_list_values(StartPhase)}: see [faster starts](../guides/slow.md#reduce-startup-time)"),
        ("kind", "of an incident or problem: its [reason](events.md#reasons); of leftovers: as in `yrnode clean`"),
    )
    return format_table(("label", "values"), ((f"`{name}`", text) for name, text in rows))


def format_alerts() -> str:
    """The critical alerts come first. A label in a summary becomes a placeholder, such as `NODE`."""
    rules = [rule for group in YAML(typ="safe").load(ALERT_RULES)["groups"] for rule in group["rules"]]
    rows = []
    for rule in sorted(rules, key=lambda rule: rule["labels"]["severity"] != "critical"):
        link = f"[{rule['alert']}](../runbook.md#{rule['alert'].lower()})"
        summary = _ALERT_BRANCHES.sub(r"\1 or \2", rule["annotations"]["summary"])
        summary = _ALERT_LABEL.sub(lambda label: f"`{label[1].upper()}`", summary)
        rows.append((link, rule["labels"]["severity"], rule.get("for", "none"), summary))
    return format_table(("alert", "severity", "delay", "summary"), rows)


def _list_values(enum: type[Enum]) -> str:
    return ", ".join(f"`{member.value}`" for member in enum)


def format_states() -> str:
    return format_table(("state", "meaning"), ((f"`{state.value}`", STATES[state]) for state in ComponentState))


def format_blockers(checks: Mapping[str, str]) -> str:
    names = group_pairs((observation, f"`{name}`") for name, observation in checks.items())
    return format_table(("check", "blocks if"), ((", ".join(row), text) for text, row in names.items()))


def format_checks() -> str:
    columns = ("check", "period", "timeout", "failures", "if it fails", "passes if")
    descriptions = health_checks.list_checks()
    rows = []
    for name, check in list_checks().items():
        # Checks that send prompts run more often than they send one.
        period_s, timeout_s = (
            check.params.get("idle_s", check.period_s),
            check.params.get("answer_s", check.timeout_s),
        )
        effect = describe_effect(check)
        rows.append(
            (
                f"`{name}`",
                f"{period_s:g} s",
                f"{timeout_s:g} s",
                check.failure_threshold,
                effect,
                descriptions[name].passes_if,
            )
        )
    return format_table(columns, rows)


def list_checks() -> dict[str, CheckSpec]:
    """Every check, by its name in the cluster file, as the first example with that name has it."""
    checks: dict[str, CheckSpec] = {}
    for router, dscli in zip(EXAMPLE_ROUTERS, itertools.cycle(DSCLI_OF_EACH_GENERATION)):
        text = EXAMPLE_CLUSTER + f"bin: {{dscli: {dscli}}}\n".encode() + router
        cluster = parse_cluster_file(text, "example.yaml", Path("/")).cluster
        for component in specs.build_specs(specs.create_host(cluster, "n0", {})):
            for check in component.checks:
                checks.setdefault(f"{component.kind}.{check.name}", check)
    kinds = [name.partition(".")[0] for name in checks]
    return dict(sorted(checks.items(), key=lambda item: kinds.index(item[0].partition(".")[0])))


def describe_effect(check: CheckSpec) -> str:
    if check.needs_corroboration and check.triggers_restart:
        return "corroborate"
    if not check.runs_when_ready:
        return "not ready"
    return "restart" if check.triggers_restart else "report"


def format_restarts() -> str:
    settings, reset = RestartSettings(), f"ready for {FAILURE_RESET_S / 60:g} min"
    limits = {
        "etcd, coordinator, worker, service, router, relay: each alone": settings.max_delay_s,
        "a group of ranks that was ready on all its nodes": restart.MAX_DELAY_AFTER_SERVING_S,
        "a group of ranks whose start has failed": settings.group_max_delay_s,
    }
    rows = ((what, format_delays(max_delay_s), reset) for what, max_delay_s in limits.items())
    return format_table(("what", "restarts", "the count is reset when it was"), rows)


def format_delays(max_delay_s: float) -> str:
    delays = (f"{restart.compute_backoff(count, 0.0, max_delay_s):g}" for count in range(2, 6))
    return f"at once, then after {', '.join(delays)} s and so on, up to {format_time_span(max_delay_s)}"


def format_intended_differences() -> str:
    rows = [(kind, "the whole process is added", reason) for kind, reason in intended.ADDED_PROCESSES.items()]
    for row in intended.INTENDED:
        kinds = ", ".join("router, service" if kind == COMMAND else kind for kind in row.kinds)
        names = ", ".join("variables" if name == intended.ANY_VARIABLE else f"`{name}`" for name in row.names)
        rows.append((kinds, names, row.reason))
    for settings, reason in (rank_changes.AT_EACH_START | rank_changes.IN_OTHER_FILES).items():
        rows.append((VLLM, ", ".join(name if " " in name else f"`{name}`" for name in settings), reason))
    return format_table(("process", "setting", "difference"), rows)


def format_tested_combinations() -> str:
    rows = (
        (
            f"`{row.connector}`",
            f"`{row.store}`" if row.store else "",
            " and ".join(trait.value for trait in row.traits) or "basic",
            ", ".join(row.releases),
            f"`{row.test.partition('::')[0]}`",
        )
        for row in TABLE
    )
    return format_table(("connector", "store", "model and settings", "vllm-ascend", "test in `tests/ascend/`"), rows)


def format_known_faults() -> str:
    rows = ((fault.subject, fault.releases, fault.effect, fault.cure) for fault in KNOWN_FAULTS)
    return format_table(("combination", "vllm-ascend", "what happens", "what works"), rows)


def format_errors(language: int) -> str:
    """`language`: 0 for English, 1 for Chinese."""
    columns, roles, yes = ERROR_WORDS[language]
    rows = (
        (f"`{e.name}`", e.codes, e.meaning[language], roles[e.is_victim], yes * e.prevents_start, e.cure[language])
        for e in KNOWN_ERRORS.values()
    )
    return format_table(columns, rows)


PARTS: dict[str, Callable[[], str]] = {
    "commands": format_commands,
    "exit-codes": lambda: format_texts("code", manual.EXIT_CODES),
    "signals": lambda: format_texts("signal", manual.SIGNALS),
    "variables": lambda: format_texts("variable", manual.VARIABLES),
    "paths": lambda: format_texts("path", manual.PATHS),
    "events": format_events,
    "reasons": format_reasons,
    "problems": format_problems,
    "metrics": format_metrics,
    "labels": format_labels,
    "alerts": format_alerts,
    "states": format_states,
    "checks": format_checks,
    "blockers": lambda: format_blockers(blockers.REDUCIBLE),
    "protective-blockers": lambda: format_blockers(blockers.PROTECTIVE),
    "restarts": format_restarts,
    "intended-differences": format_intended_differences,
    "tested-combinations": format_tested_combinations,
    "known-faults": format_known_faults,
    "errors": lambda: format_errors(0),
    "errors-zh": lambda: format_errors(1),
    **api_reference.PARTS,
}


if __name__ == "__main__":
    for page in sorted(DOCS.rglob("*.md")):
        page.write_text(update_page(page.read_text("utf-8")), "utf-8")
